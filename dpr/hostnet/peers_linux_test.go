package hostnet

import (
	"bytes"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cgroup"
)

// This host answers from a peer's address, unless it is its own, a gateway's, or not global.
func TestAddressesOfPeers(t *testing.T) {
	w := newWorld(t)
	require.NoError(t, w.b.AddRoute(netip.MustParsePrefix("0.0.0.0/0"), netip.MustParseAddr("10.1.0.254")))
	var log bytes.Buffer
	cfg := w.config(w.b, false)
	cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
	n := startEngine(t, w.b, cfg, nil).net
	peer := peerAt(w.a, dpr.ByLink)
	for _, c := range []struct{ addr, reason string }{
		{"10.1.9.9", ""},
		{"fd01::9", ""},
		{"10.1.0.3", "an address of this host"},
		{"fd01::3", "an address of this host"},
		{"10.1.0.254", "a gateway"},
		{"127.0.0.1", "not a global unicast address"},
		{"fe80::1", "not a global unicast address"},
		{"224.0.0.1", "not a global unicast address"},
		{"240.1.2.3", "not a global unicast address"},
	} {
		log.Reset()
		a := netip.MustParseAddr(c.addr)
		peer.Addrs = append(addrs(w.a), a)
		for range 2 { // it is logged once
			require.NoError(t, n.SetPeers([]dpr.Peer{peer}))
		}
		require.Equal(t, c.reason == "", n.Shadow(a) != a, c.addr)
		require.Equal(t, min(1, len(c.reason)), strings.Count(log.String(), "does not serve connections"), c.addr)
		require.Contains(t, log.String(), c.reason)
		foreign, err := n.Foreign(peer.Addrs)
		require.NoError(t, err)
		require.Equal(t, c.reason == "", slices.Contains(foreign, a), c.addr)
		require.True(t, isShadow(n.Shadow(w.a.Addr4())), "the others are set")
	}
}

// Flows to a peer that is left out end, and others go on.
func TestPeerLeftOut(t *testing.T) {
	w, a, _ := redirecting(t, dpr.ByLink)
	ln, err := w.b.Listen("tcp", "10.1.0.3:80") // a server need not listen at all addresses
	require.NoError(t, err)
	defer ln.Close()
	c := dial(t, w.client, netip.AddrPortFrom(w.a.Addr4(), port))
	require.NoError(t, a.net.SetPeers(nil))
	_, err = c.Write([]byte("x"))
	require.NoError(t, err)
	_, err = c.Read(make([]byte, 1))
	require.ErrorContains(t, err, "reset")
	stats, err := a.net.Stats()
	require.NoError(t, err)
	require.Positive(t, stats.PeerGone)
}

// Servers see dialled addresses only while the router runs.
func TestHooksOfSocketsEnd(t *testing.T) {
	w := newWorld(t)
	openTUN(t, w.a, "carom0")
	n, err := open(w.a, w.config(w.a, false))
	require.NoError(t, err)
	info, err := n.datapath.objects.Getsockname4.Info()
	require.NoError(t, err)
	id, _ := info.ID()
	root, err := cgroup.Root()
	require.NoError(t, err)
	dir, err := os.Open(root)
	require.NoError(t, err)
	defer dir.Close()
	attached := func() bool {
		programs, err := link.QueryPrograms(link.QueryOptions{Target: int(dir.Fd()), Attach: ebpf.AttachCgroupInet4GetSockname})
		require.NoError(t, err)
		for _, p := range programs.Programs {
			if p.ID == id {
				return true
			}
		}
		return false
	}
	require.True(t, attached())
	require.NoError(t, n.Close())
	require.False(t, attached())
}
