package config

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"
)

func listScalars(n *yaml.Node) (values []string) {
	if n.Kind == yaml.ScalarNode {
		return []string{n.Value}
	}
	for _, child := range n.Content {
		values = append(values, listScalars(child)...)
	}
	return values
}

func TestValuesInBracketsNeedNoQuotes(t *testing.T) {
	for text, want := range map[string][]string{
		"a: [2001:db8:1::, 2001:db8:2::]":      {"a", "2001:db8:1::", "2001:db8:2::"},
		"a: {b: 2001:db8::, c: 2001:db8:1::}":  {"a", "b", "2001:db8::", "c", "2001:db8:1::"},
		"a: [curl, -o, -, x,-,-]":              {"a", "curl", "-o", "-", "x", "-", "-"},
		`a: ["[2001:db8::]:80", '[-]'] # [::]`: {"a", "[2001:db8::]:80", "[-]"},
		"a: [curl, -u, token:, x y :,b:]":      {"a", "curl", "-u", "token:", "x y :", "b:"},
		`a: {b: c:, d:, "e":, f :}`:            {"a", "b", "c:", "d", "", "e", "", "f", ""},
		"a: http://[2001:db8::]/ -, b":         {"a", "http://[2001:db8::]/ -, b"},
	} {
		d := new(document)
		top := d.parse([]byte(text))
		require.NoError(t, d.err(), text)
		require.Equal(t, want, listScalars(top.node), text)
	}
}
