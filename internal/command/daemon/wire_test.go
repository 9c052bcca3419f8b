package daemon

import (
	"encoding/json"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/client"
	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/golden"
)

// After an upgrade or a rollback, a router reads the files of another release. The release bcdb2696 wrote this drain.
func TestFilesDoNotChange(t *testing.T) {
	require.Equal(t, "socket.bindings", persistenceFile("socket"))
	got, err := loadDrains("testdata/socket")
	require.NoError(t, err)
	require.Equal(t, status.Drain{NoNewFlows: true, NoRedirects: true}, got.Drain)
	require.Equal(t, map[string]status.Drain{"web": {NoNewFlows: true, MovesBoundClients: true}}, got.Services)
	golden.RequireKept(t, golden.Read(t, "testdata/socket.drain"), got)
}

// Before an upgrade or a rollback, a check asks a router of another release.
func TestRunningRouterDoesNotChange(t *testing.T) {
	require.Equal(t, "/api/running", client.PathRunning)
	const text = `{"listeners":["192.0.2.1:80"],"version":"v0.1.0","addr":"192.0.2.1","fixed":"f","pin":"p","has_redirected":true,
		"cluster_wide":{"cluster":"blue"},"has_peers":true,"file":{"path":"/f","device":1,"inode":2}}`
	var got runningRouter
	require.NoError(t, json.Unmarshal([]byte(text), &got))
	at := netip.MustParseAddrPort("192.0.2.1:80")
	want := runningRouter{
		Listeners: []netip.AddrPort{at}, Version: "v0.1.0", Addr: at.Addr(), Fixed: "f", Pin: "p", HasRedirected: true,
		ClusterWide: map[string]string{"cluster": "blue"}, HasPeers: true, File: config.FileIdentity{Path: "/f", Device: 1, Inode: 2},
	}
	require.Equal(t, want, got)
}
