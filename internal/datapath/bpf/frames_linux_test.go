package bpf

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// Many network cards put only the outer headers into the linear part of a buffer. So does a socket
// with UDP_SEGMENT. The programs must find the headers behind them.
func TestHeadersOutsideOfTheLinearPart(t *testing.T) {
	w := newTopology(t)
	own, peer := netip.AddrPortFrom(w.a.Addr4(), gue.Port), netip.AddrPortFrom(w.b.Addr4(), gue.Port)
	cfg := w.config(w.a, false)
	cfg.Node = own
	require.NoError(t, startEngine(t, w.a, cfg, nil).dp.setPeers([]dpr.Peer{peerAt(w.b, dpr.Tunnel)}))
	server, err := w.a.ListenPacket("udp4", ":1000")
	require.NoError(t, err)
	defer server.Close()

	tunnel, err := w.b.DialContext(t.Context(), "udp", own.String())
	require.NoError(t, err)
	defer tunnel.Close()
	raw, err := tunnel.(*net.UDPConn).SyscallConn()
	require.NoError(t, err)
	require.NoError(t, raw.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_UDP, unix.UDP_SEGMENT, 1400) }))
	require.NoError(t, err)
	client := netip.AddrPortFrom(w.client.Addr4(), 40000)
	inner := dprtest.UDP(client, netip.AddrPortFrom(peer.Addr(), 1000), dprtest.Options{Payload: make([]byte, 1000)})
	_, err = tunnel.Write(append(gueHead(peer, own, inner, false), inner...))
	require.NoError(t, err)

	require.NoError(t, server.SetDeadline(time.Now().Add(limit)))
	n, from, err := server.ReadFrom(make([]byte, 2000))
	require.NoError(t, err)
	require.Equal(t, []any{1000, client.String()}, []any{n, from.String()})
}

// On an interface like WireGuard's the programs would read and write at the wrong offsets.
func TestInterfaceWithoutEthernet(t *testing.T) {
	w := newTopology(t)
	cfg := w.config(w.a, false)
	openTUN(t, w.a, cfg.TUN)
	openTUN(t, w.a, "vpn0")
	_, err := open(w.a, withStubs(cfg), "vpn0")
	require.ErrorIs(t, err, ErrUnavailable)
	require.ErrorContains(t, err, "interface vpn0 has no Ethernet headers")
}
