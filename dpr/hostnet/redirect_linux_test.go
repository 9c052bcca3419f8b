package hostnet

import (
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/google/gopacket/layers"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/skip"
)

// redirecting returns a world whose host a hands all new flows to b.
func redirecting(t *testing.T, way dpr.Way) (w *world, a, b *engine) {
	t.Helper()
	w = newWorld(t)
	b = startEngine(t, w.b, w.config(w.b, false), nil)
	a = startEngine(t, w.a, w.config(w.a, false), handOver)
	require.NoError(t, b.net.SetPeers([]dpr.Peer{peerAt(w.a, way)}))
	require.NoError(t, a.net.SetPeers([]dpr.Peer{peerAt(w.b, way)}))
	for _, e := range []*engine{a, b} {
		e.net.Offload()
		e.net.Beat()
	}
	if way == dpr.AndBack {
		require.NoError(t, w.lab.GuardSources(w.b))
	}
	return w, a, b
}

// handOver makes the datapath carry a packet's flow to peer 1.
func handOver(e *engine, packet []byte) {
	var h header.Packet
	if h.Parse(packet) == header.OK {
		e.net.flows.Carry(&dpr.Carried{
			Service: "web", Proto: dpr.Proto(h.Proto), Client: h.Source(), Dialled: h.Destination(), Peer: 1, ISN: h.Seq,
		})
	}
}

// eachWay runs a test for all ways between two hosts, over both address families.
func eachWay(t *testing.T, test func(t *testing.T, w *world, a, b *engine, way dpr.Way, i int)) {
	t.Parallel()
	for _, way := range []dpr.Way{dpr.ByLink, dpr.ByTunnel, dpr.AndBack} {
		for _, i := range skip.Variants(t, 0, 1) {
			t.Run(way.String()+[]string{"/IPv4", "/IPv6"}[i], func(t *testing.T) {
				if way != dpr.ByLink && i == 1 {
					requireMixedTunnels(t)
				}
				w, a, b := redirecting(t, way)
				test(t, w, a, b, way, i)
			})
		}
	}
}

// seenByServers returns the address that a server on the engine's host sees: what was dialled, but before
// Linux 5.14 its shadow.
func seenByServers(e *engine, dialled netip.AddrPort) netip.AddrPort {
	if skip.HasLinux(5, 14) {
		return dialled
	}
	return netip.AddrPortFrom(e.net.Shadow(dialled.Addr()), dialled.Port())
}

func TestConnectionsAreRedirected(t *testing.T) {
	eachWay(t, func(t *testing.T, w *world, a, b *engine, way dpr.Way, i int) {
		ln, err := w.b.Listen("tcp", ":80")
		require.NoError(t, err)
		defer ln.Close()
		dialled := netip.AddrPortFrom(addrs(w.a)[i], port)
		c := dial(t, w.client, dialled)
		s, err := ln.Accept()
		require.NoError(t, err)
		require.Equal(t, seenByServers(b, dialled), addrPort(s.LocalAddr()))
		require.Equal(t, addrPort(c.LocalAddr()), addrPort(s.RemoteAddr()))
		done := make(chan struct{})
		go func() {
			defer close(done)
			_, _ = io.Copy(s, s)
			_ = s.Close()
		}()
		echo(t, c, 1<<20)
		a.onlySYN(t)
		require.Empty(t, b.take())
		require.Equal(t, mac(t, w.a), neighbour(t, w.client, dialled.Addr()))
		finish(t, c)
		<-done
	})
}

func TestDatagramsAreRedirected(t *testing.T) {
	skip.BeforeLinux(t, 5, 14, "a UDP reply from the dialled address")
	eachWay(t, func(t *testing.T, w *world, a, b *engine, way dpr.Way, i int) {
		dialled := netip.AddrPortFrom(addrs(w.a)[i], 1000)
		for at, sizes := range map[string][]int{
			":1000": {10, 1400, 4000},
			netip.AddrPortFrom(addrs(w.b)[i], 1000).String(): {10, 1400}, // fragments go only to sockets on this address
		} {
			server, err := w.b.ListenPacket("udp", at)
			require.NoError(t, err)
			require.NoError(t, server.SetDeadline(time.Now().Add(limit)))
			c, err := w.client.DialContext(t.Context(), "udp", dialled.String())
			require.NoError(t, err)
			require.NoError(t, c.SetDeadline(time.Now().Add(limit)))
			for _, size := range sizes {
				if size > 1500 && way != dpr.ByLink {
					continue // the engine handles packets that are too long for a tunnel
				}
				_, err = c.Write(make([]byte, size))
				require.NoError(t, err)
				got := make([]byte, 9000)
				n, from, err := server.ReadFrom(got)
				require.NoError(t, err, "%s %d", at, size)
				require.Equal(t, size, n)
				_, err = server.WriteTo(got[:n], from)
				require.NoError(t, err)
				n, err = c.Read(got)
				require.NoError(t, err, "%s %d", at, size)
				require.Equal(t, size, n)
			}
			require.NoError(t, c.Close())
			require.NoError(t, server.Close())
		}
	})
}

// Nobody else sees shadow addresses: neighbours do not learn them, and this host's own
// connections do not use them.
func TestShadowsStayAtHome(t *testing.T) {
	w, _, b := redirecting(t, dpr.ByLink)
	for i, a := range addrs(w.a) {
		shadow := b.net.Shadow(a)
		require.True(t, isShadow(shadow))
		owner := netip.AddrPortFrom(a, 8080)
		serveEcho(t, w.a, owner.String())
		c := dial(t, w.b, owner)
		echo(t, c, 1000)
		require.Equal(t, addrs(w.b)[i], addrPort(c.LocalAddr()).Addr())
	}
	// The kernel asks for the client's MAC address to send an answer from the shadow
	// address.
	serveEcho(t, w.b, ":80")
	echo(t, dial(t, w.client, netip.AddrPortFrom(w.a.Addr4(), port)), 1)
	eth0, err := w.b.Netlink().LinkByName("eth0")
	require.NoError(t, err)
	sender := func() string {
		link := openLink(t, w.client, 0x0806)
		require.NoError(t, w.b.Netlink().NeighDel(&netlink.Neigh{LinkIndex: eth0.Attrs().Index, IP: w.client.Addr4().AsSlice()}))
		echo(t, dial(t, w.client, netip.AddrPortFrom(w.a.Addr4(), port)), 1)
		for {
			arp, ok := link.receive(t).Layer(layers.LayerTypeARP).(*layers.ARP)
			require.True(t, ok)
			if net.HardwareAddr(arp.SourceHwAddress).String() == mac(t, w.b) {
				return net.IP(arp.SourceProtAddress).String()
			}
		}
	}
	require.Equal(t, w.b.Addr4().String(), sender())
	require.NoError(t, b.net.SetLost([]LostAddr{{Addr: w.b.Addr4()}}))
	require.Equal(t, "0.0.0.0", sender(), "a peer may have taken over the address")
}

// neighbour returns the MAC address that a host knows for an IP address.
func neighbour(t *testing.T, h *lab.Host, a netip.Addr) string {
	t.Helper()
	list, err := h.Netlink().NeighList(0, netlink.FAMILY_ALL)
	require.NoError(t, err)
	for _, n := range list {
		if addrOf(n.IP) == a {
			return n.HardwareAddr.String()
		}
	}
	return ""
}
