package reports

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSourceIsTheNodeAddressExceptInOtherNetworks(t *testing.T) {
	s := Source{node: netip.MustParseAddr("192.0.2.1"), otherNetworks: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")}}
	for to, isFromNode := range map[string]bool{
		"192.0.2.255": true, "198.51.100.1": true, "::ffff:192.0.2.2": true, "10.0.0.2": false, "2001:db8::2": false,
	} {
		require.Equal(t, isFromNode, s.For(netip.MustParseAddr(to)) == s.node, to)
	}
}

func TestReportsLeaveFromTheNodeAddress(t *testing.T) {
	conn, err := Listen(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
	require.NoError(t, err)
	defer conn.Close()
	self := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), conn.LocalAddr().(*net.UDPAddr).AddrPort().Port())
	sourceOf := func(sender PacketConn) netip.Addr {
		_, err := sender.WriteToUDPAddrPort([]byte{0}, self)
		require.NoError(t, err)
		_, from, err := conn.ReadFromUDPAddrPort(make([]byte, 1))
		require.NoError(t, err)
		return from.Addr().Unmap()
	}
	node := netip.MustParseAddr("127.0.0.9")
	require.NotEqual(t, node, sourceOf(conn), "the kernel's choice")
	source, err := NewSource(node)
	require.NoError(t, err)
	require.Equal(t, node, sourceOf(source.Wrap(conn)))
}
