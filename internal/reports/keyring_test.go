package reports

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
	for secret, want := range map[string]string{"\n": "every cluster needs a key", "hunter2": "fewer than 16"} {
		_, err := NewKeyring(KeyFrom(secret)...)
		require.ErrorContains(t, err, want)
	}
}

func TestNothingIsSentWithoutAKeyring(t *testing.T) {
	_, err := new(smallReport()).Append(nil, nil)
	require.ErrorContains(t, err, "every cluster needs a key")
	_, err = NewNotices(NoticesConfig{ID: "a", Incarnation: 1, Send: func([]Message) {}})
	require.ErrorContains(t, err, "Keys is nil: every cluster needs a key")
}
