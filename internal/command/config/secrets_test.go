package config

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// requireMistakeWithout requires that a file is refused with the line of its mistake, and without a secret.
func requireMistakeWithout(t *testing.T, secret string, file []byte) {
	t.Helper()
	_, err := parseSettings("f", file)
	require.Error(t, err)
	require.Regexp(t, `^f:\d+: `, err.Error())
	require.NotContains(t, err.Error(), secret)
}

// The secret is a short word, so that only its place can tell that it is one.
func TestErrorsQuoteNoSecret(t *testing.T) {
	const secret = "hunter"
	for old, slips := range map[string][]string{
		"{id: 1, secret: 00112233445566778899aabbccddeeff}": {
			"SECRET", "[SECRET]", "{SECRET}", "{SECRET, SECRET}", "{secret:SECRET}", "{secret SECRET}", "{secret=SECRET: x}",
			"{secret: SECRET}", "{secret: [SECRET]}", "{secret: *SECRET}", "{file: SECRET}", "{id: SECRET}", "{id: 1, secret, SECRET}",
		},
		"port: 80": {
			"port: 80\n    check: /nowhere -pSECRET",
			"port: 80\n    check: mysqladmin -pSECRET",
			"port: 80\n    check: /bin/sh {SECRET}",
			"port: 80\n    check: http /?token=SECRET ok",
			"port: 80\n    check: {http: healthz/SECRET}",
			"port: 80\n    check: {http: /, host: user:SECRET@db}",
			"port: 80\n    check: {program: /bin/sh -pSECRET}",
			"port: 80\n    check: {program: /bin/sh, SECRET}",
			"port: 80\n    check: {program: [/bin/sh, '{SECRET}']}",
			"port: 80\n    check:/bin/sh SECRET: x",
			"port: 80\n    check: {program: [/bin/sh]}\n  - SECRET",
		},
		"weight: 100": {"move: /bin/sh SECRET", "move: curl SECRET", "move: [/bin/sh, SECRET]"},
	} {
		for _, slip := range slips {
			t.Run(slip, func(t *testing.T) {
				requireMistakeWithout(t, secret, editedSettings(t, old, strings.ReplaceAll(slip, "SECRET", secret)))
			})
		}
	}
}

func TestErrorsHideAMisplacedKey(t *testing.T) {
	key := strings.Repeat("0123456789abcDEF", 4)
	for _, slip := range []string{"KEY: 1", "key: KEY", "weight: KEY", "datapath: KEY", "interface: KEY", "timeouts: KEY", "move: KEY"} {
		t.Run(slip, func(t *testing.T) {
			requireMistakeWithout(t, key[:32], editedSettings(t, "weight: 100", strings.ReplaceAll(slip, "KEY", key)))
		})
	}
	requireMistakeWithout(t, key[:32], editedSettings(t, "192.0.2.255:6082", key))
	requireMistakeWithout(t, key[:32], editedSettings(t, "192.0.2.11", key))
	requireMistakeWithout(t, key[:32], []byte(key)) // The key's file is given as the configuration.

	_, err := parseSettings("f", editedSettings(t, "weight: 100", "weight: "+key[:31]))
	require.ErrorContains(t, err, key[:31], "what is too short for a key is quoted")
}

func TestMissingSpaceIsNamed(t *testing.T) {
	_, err := parseSettings("f", editedSettings(t, "secret: ", "secret:"))
	require.ErrorContains(t, err, "f:8: keys[0].secret: put a space after the colon")
}
