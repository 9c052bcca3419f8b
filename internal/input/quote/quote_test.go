package quote

import (
	"encoding/json"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestText(t *testing.T) {
	for _, tt := range []struct{ name, text, want string }{
		{"plain", "größer \"als\"\n世界", "größer \"als\"\n世界"},
		{"escapes", "\x1b[2J\a\rok\x7f", `\u001b[2J\u0007\u000dok\u007f`},
		{"tab", "a\tb", "a b"},
		{"C1", "\u009b2J", `\u009b2J`},
		{"C1 as a byte", "\x9b2J", "\ufffd2J"},
		{"right to left", "\u202eabc\u2028", `\u202eabc\u2028`},
	} {
		require.Equal(t, tt.want, Text(tt.text), tt.name)
	}
}

func TestJSONKeepsItsMeaning(t *testing.T) {
	const text = "\x1b\t\n\x7f\\\u009b\u202e"
	var encoded strings.Builder
	require.NoError(t, json.NewEncoder(Writer(&encoded)).Encode(text))
	require.Regexp(t, `^[ -~]+\n$`, encoded.String())
	var decoded string
	require.NoError(t, json.Unmarshal([]byte(encoded.String()), &decoded))
	require.Equal(t, text, decoded)
}

func TestShellReadsAWordBack(t *testing.T) {
	require.Equal(t, "h1.example-2_a", Word("h1.example-2_a"))
	names := []string{"web", "", "my shop", "it's", `"a"`, "$HOME", "`echo a`", "a;b", "a|b", "*", "~", "#a", `a\`, "{a,b}", "ü", "a\n"}
	command := "printf '<%s>'"
	for _, name := range names {
		command += " " + Word(name)
	}
	out, err := exec.Command("sh", "-c", command).Output()
	require.NoError(t, err)
	require.Equal(t, "<"+strings.Join(names, "><")+">", string(out))
}
