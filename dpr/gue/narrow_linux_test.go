package gue

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// If a packet is too long for the path, the outer packet is fragmented.
func TestNarrowPath(t *testing.T) {
	l := lab.NewForTest(t)
	open := func(name, addr string) (*lab.Host, *Uplink) {
		h, err := l.AddHost(name, netip.MustParsePrefix(addr))
		require.NoError(t, err)
		at := netip.AddrPortFrom(h.Addr4(), Port)
		conn, err := h.ListenPacket("udp", at.String())
		require.NoError(t, err)
		u, err := Open(Config{Addr: at, Conn: conn.(Conn), GRO: true, Keys: []string{keyOne}})
		require.NoError(t, err)
		t.Cleanup(func() { u.Close() })
		return h, u
	}
	hostA, a := open("a", "10.0.0.1/24")
	_, b := open("b", "10.0.0.2/24")
	require.NoError(t, a.SetPeers([]dpr.Peer{{ID: peerB, Node: netip.AddrPortFrom(b.addr, 0)}}))
	require.NoError(t, b.SetPeers([]dpr.Peer{{ID: peerA, Node: netip.AddrPortFrom(a.addr, 0)}}))
	links, err := hostA.Netlink().LinkList()
	require.NoError(t, err)
	for _, link := range links {
		require.NoError(t, hostA.Netlink().LinkSetMTU(link, 1280))
	}
	long := dprtest.TCP(client4, server4, dprtest.Options{Flags: dprtest.ACK, DF: true, Payload: make([]byte, 1400)})
	write(t, a, packet(long, peerB))
	require.Equal(t, long, read(t, b))

	// The system refuses to send such datagrams with GSO.
	greet(t, a, b)
	write(t, a, gsoPacket(2800, 1400))
	for got := 0; got < 2800; {
		got += len(read(t, b)) - 40
	}
}
