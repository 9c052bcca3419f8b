package loadinfo

import (
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestKeyFrom(t *testing.T) {
	const digits, phrase = "000102030405060708090a0b0c0d0e0f", "correct horse battery staple"
	require.Equal(t, digits, hex.EncodeToString(KeyFrom(digits + "\n")[0].Secret), "as in the command's configuration")
	require.Equal(t, KeyFrom(phrase), KeyFrom(phrase))
	require.NotEqual(t, KeyFrom(phrase), KeyFrom(phrase+"s"))
	_, err := NewKeyring(KeyFrom(phrase)...)
	require.NoError(t, err)
	for _, short := range []string{"", "hunter2"} {
		_, err := NewKeyring(KeyFrom(short)...)
		require.ErrorContains(t, err, "fewer than 16", "an unset variable must not mean a cluster without a key")
	}
}
