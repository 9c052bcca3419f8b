package reports

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNothingIsSentWithoutAKeyring(t *testing.T) {
	_, err := new(smallReport()).Append(nil, nil)
	require.ErrorContains(t, err, "every cluster needs a key")
	_, err = NewNotices(NoticesConfig{ID: "a", Incarnation: 1, Send: func([]Message) {}})
	require.ErrorContains(t, err, "Keys is nil: every cluster needs a key")
}
