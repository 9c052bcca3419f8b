package persist

import (
	"encoding/json"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
)

// Routers of other releases read bindings, in calls and in the file.
func TestEncodingDoesNotChange(t *testing.T) {
	require.Equal(t, []string{"/bindings/updates", "/bindings/page"}, []string{pathUpdates, pathPage})
	bindings := make(batch)
	bindings.add("web", &control.Binding{Client: netip.MustParseAddr("192.0.2.9"), Host: 1, Version: 2, Idle: 3 * time.Second})

	text, err := json.Marshal(page{Bindings: bindings, Next: 4, Complete: []string{"web"}})
	require.NoError(t, err)
	require.JSONEq(t, `{"bindings":{"web":"BMAAAgkAAAABAAAAAgAAC7g="},"next":4,"complete":["web"]}`, string(text))

	text, err = json.Marshal(savedBindings{Written: time.Unix(0, 0).UTC(), Bindings: bindings})
	require.NoError(t, err)
	require.JSONEq(t, `{"written":"1970-01-01T00:00:00Z","bindings":{"web":"BMAAAgkAAAABAAAAAgAAC7g="}}`, string(text))
}
