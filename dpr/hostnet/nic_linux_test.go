package hostnet

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netns"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
)

// Deleting an interface removes the program and all settings with it. When it is created
// again with the same name, packets are captured on it as before.
func TestInterfaceMadeAgain(t *testing.T) {
	t.Parallel()
	for name, noTCX := range map[string]bool{"tcx": false, "clsact": true} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			var log bytes.Buffer
			cfg := w.config(w.a, noTCX)
			cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
			e := startEngine(t, w.a, cfg, nil)
			require.NoError(t, e.net.SetPeers([]dpr.Peer{peerAt(w.b, dpr.ByLink)}))
			e.net.Beat()
			to := netip.AddrPortFrom(w.a.Addr4(), port)
			serveEcho(t, w.a, to.String())
			ctx, cancel := context.WithCancel(t.Context())
			done := make(chan error, 1)
			go func() { done <- e.net.Run(ctx) }()

			plug, err := w.lab.Unplug(w.a, 0, lab.Port{Addrs: []netip.Prefix{
				netip.PrefixFrom(w.a.Addr4(), 24), netip.PrefixFrom(w.a.Addr6(), 64),
			}})
			require.NoError(t, err)
			require.Eventually(t, func() bool { return slices.Equal(e.missing(t), []string{"eth0"}) }, limit, time.Millisecond)
			require.NoError(t, e.net.SetPeers([]dpr.Peer{peerAt(w.b, dpr.ByLink)}), "what is known of peers stays")
			require.NoError(t, plug())
			require.Eventually(t, func() bool { return e.missing(t) == nil }, limit, time.Millisecond)

			c := dial(t, w.client, to)
			echo(t, c, 1000)
			require.Equal(t, "S", tcpFlags(t, e.take())[0])
			cancel()
			require.NoError(t, <-done)
			require.Equal(t, 1, bytes.Count(log.Bytes(), []byte("interface is gone")), log.String())
			require.Equal(t, 1, bytes.Count(log.Bytes(), []byte("interface is back")), log.String())
		})
	}
}

// missing returns the interfaces that are gone.
func (e *engine) missing(t *testing.T) []string {
	t.Helper()
	stats, err := e.net.Stats()
	require.NoError(t, err)
	return stats.Missing
}

func TestWhichInterfacesAreUsed(t *testing.T) {
	r := newRig(t)
	first, second, absent := r.host.Addr4(), netip.MustParseAddr("10.2.0.2"), netip.MustParseAddr("10.3.0.2")
	r.addLink("eth1", second)
	for name, tt := range map[string]struct {
		given         []string
		service, node netip.Addr
		want          []string
	}{
		"without peers":        {nil, first, netip.Addr{}, []string{"eth0"}},
		"peers on another one": {nil, first, second, []string{"eth0", "eth1"}},
		"a prefix is routed":   {nil, netip.MustParseAddr("2001:db8::"), second, []string{"eth1"}},
		"given":                {[]string{"lo"}, first, second, []string{"lo", "eth1"}},
		"addresses come later": {[]string{"eth1"}, absent, absent, []string{"eth1"}},
	} {
		n := newNet(Config{TUN: r.config.TUN, Interfaces: tt.given, Node: netip.AddrPortFrom(tt.node, 1), Services: []dpr.Service{{Addrs: []netip.Addr{tt.service}}}})
		require.NoError(t, errors.Join(r.host.Do(n.findInterfaces), n.Close()), name)
		var got []string
		for _, c := range n.nics {
			got = append(got, c.name)
		}
		require.Equal(t, tt.want, got, name)
	}
}

func TestInterfaceReplacedBetweenRepairs(t *testing.T) {
	r := newRig(t)
	r.config.Interfaces = []string{"lo", "eth1"}
	old := r.addLink("eth1")
	require.NoError(t, r.start().followNICs())
	require.Empty(t, r.log.String())
	require.NoError(t, r.nl.LinkDel(old))
	old = r.addLink("eth1")
	require.NoError(t, r.followNICs())
	require.True(t, r.has("tcx eth1 TCXIngress 1") || r.has("filter eth1 TCXIngress"))
	require.Regexp(t, "interface is gone.*\n.*interface is back", r.log.String())
	require.NoError(t, errors.Join(r.nl.LinkDel(old), r.followNICs()))
	require.Equal(t, []string{"eth1"}, (&engine{net: r.Net}).missing(t))
}

func TestInNamespace(t *testing.T) {
	r := newRig(t)
	n := newNet(r.config)
	require.NoError(t, r.host.Do(n.findInterfaces))
	defer n.Close()
	locked := func() bool { return bytes.Contains(debug.Stack(), []byte("locked to thread")) }
	require.NoError(t, n.InNamespace(func() error {
		require.True(t, locked())
		_, err := net.InterfaceByName(r.config.TUN)
		defer dropCapabilities(t)()
		return errors.Join(err, n.InNamespace(func() error { return nil })) // staying needs no privileges
	}))
	require.False(t, locked())

	here, err := netns.Get()
	require.NoError(t, err)
	defer here.Close()
	var restore func()
	require.NoError(t, n.InNamespace(func() error { restore = dropCapabilities(t); return nil }))
	require.True(t, locked(), "other goroutines must not get a thread that could not return")
	restore()
	require.NoError(t, netns.Set(here))
	runtime.UnlockOSThread()
}

func TestCloseAfterTheTUNIsGone(t *testing.T) {
	r := newRig(t)
	r.config.noTCX = true
	r.start()
	require.NoError(t, r.nl.LinkDel(r.tun))
	require.NoError(t, r.Close())
}
