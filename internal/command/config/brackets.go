package config

import (
	"regexp"
	"strings"

	"go.yaml.in/yaml/v4"
)

// In brackets and braces, the library takes the last character of two kinds of values for punctuation: one that ends in a
// colon, such as 2001:db8::, and an argument "-". Files have always had both without quotes. So each gets a padding character
// before the text is parsed, and loses it afterwards. That does no harm elsewhere, such as in quotes.

// padding is a letter to YAML, and Unicode reserves it for a program's internal use.
const padding = "\ufdd0"

// ambiguousEnd matches the end of such a value, and the delimiter behind it. A colon after a quote ends a field's name,
// and \B leaves out a name that ends in "-".
var ambiguousEnd = regexp.MustCompile(`([^"']:|\B-)([,\]}])`)

func padValues(text []byte) []byte {
	return ambiguousEnd.ReplaceAll(text, []byte("${1}"+padding+"${2}"))
}

func unpadValues(n *yaml.Node) {
	if n.Value == padding { // a field without a value, as in {"check" :, port: 80}
		n.Tag = "!!null"
	}
	n.Value = strings.ReplaceAll(n.Value, padding, "")
	for i, child := range n.Content {
		if name, ok := strings.CutSuffix(child.Value, ":"+padding); ok && n.Kind == yaml.MappingNode && i%2 == 0 {
			child.Value = strings.TrimSpace(name) // a field without a value, as in {check:, port: 80}
		}
		unpadValues(child)
	}
}
