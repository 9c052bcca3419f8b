package clusterkey

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

const digits, phrase = "000102030405060708090a0b0c0d0e0f", "correct horse battery staple"

// Hosts of different versions must get the same bytes. These were computed with another implementation.
func TestParse(t *testing.T) {
	secrets, err := Parse([]string{digits + "\n", " " + phrase})
	require.NoError(t, err)
	require.Equal(t, "["+digits+" 11d1c8c361247d7a11f696812b488165eb2ff40e21a545390d9d3146e5cafd93]", fmt.Sprintf("%x", secrets))
	require.Equal(t, "[df6e0be99d87a430f21c8a765cd24d6d]", fmt.Sprintf("%x", Signers(secrets[:1])))
}

func TestFewDigitsAreAPassphrase(t *testing.T) {
	secrets, err := Parse([]string{digits[:MinLen]})
	require.NoError(t, err)
	require.Len(t, secrets[0], 32)
}

func TestParseRefuses(t *testing.T) {
	_, err := Parse(slices.Repeat([]string{digits}, Max))
	require.NoError(t, err)
	for want, keys := range map[string][]string{
		"Keys is empty, and every cluster needs a key":    nil,
		"Keys[1] is empty, and every cluster needs a key": {digits, "\n"},
		"from which this program reads its key":           {"\n"},
		"Keys[1] has 15 bytes, fewer than 16":             {digits, phrase[:14] + "!"},
		"Keys has 5 keys":                                 slices.Repeat([]string{digits}, Max+1),
	} {
		_, err := Parse(keys)
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), phrase[:7])
	}
}
