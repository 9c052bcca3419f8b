package persist

import (
	"encoding/json"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/lab/golden"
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

// The release bcdb2696 wrote this file, at the time at which the clock of synctest begins.
func TestFileOfTheReleaseIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "socket.bindings")
		require.NoError(t, os.WriteFile(file, golden.Read(t, "testdata/socket.bindings"), 0o600))
		c := &testCluster{t: t, ids: []string{"a"}}
		h := c.start("a", file)
		synctest.Wait()

		var got []control.Binding
		for service, binding := range h.bindings.All(time.Now()) {
			require.Equal(t, "web", service)
			got = append(got, binding)
		}
		require.ElementsMatch(t, []control.Binding{
			{Client: netip.MustParseAddr("192.0.2.9"), Host: 1, Version: 2, Idle: 3 * time.Second},
			{Client: netip.MustParseAddr("2001:db8::"), Host: 4, Version: 5, Idle: 6 * time.Second},
		}, got)
	})
}
