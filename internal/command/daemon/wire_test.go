package daemon

import (
	"encoding/json"
	"net/netip"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
)

// After an upgrade or a rollback, a router reads the files of another release.
func TestFilesDoNotChange(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "socket")
	require.Equal(t, socket+".bindings", persistenceFile(socket))
	const text = `{"stop_serving":true,"stop_redirecting":true,"services":{"web":{"move_bound_clients":true}}}`
	require.NoError(t, os.WriteFile(socket+".drain", []byte(text), 0o600))
	got, err := loadDrains(socket)
	require.NoError(t, err)
	require.Equal(t, status.Drain{NoNewFlows: true, NoRedirects: true}, got.Drain)
	require.Equal(t, map[string]status.Drain{"web": {MovesBoundClients: true}}, got.Services)
}

// Before an upgrade or a rollback, a check asks a router of another release.
func TestRunningRouterDoesNotChange(t *testing.T) {
	require.Equal(t, "/api/running", pathRunning)
	const text = `{"listeners":["192.0.2.1:80"],"version":"v0.1.0","addr":"192.0.2.1","fixed":"f","pin":"p","has_redirected":true,
		"cluster_wide":{"cluster":"blue"},"has_peers":true}`
	var got runningRouter
	require.NoError(t, json.Unmarshal([]byte(text), &got))
	at := netip.MustParseAddrPort("192.0.2.1:80")
	want := runningRouter{
		Listeners: []netip.AddrPort{at}, Version: "v0.1.0", Addr: at.Addr(), Fixed: "f", Pin: "p", HasRedirected: true,
		ClusterWide: map[string]string{"cluster": "blue"}, HasPeers: true,
	}
	require.Equal(t, want, got)
}
