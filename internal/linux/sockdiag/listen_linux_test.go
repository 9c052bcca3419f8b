package sockdiag

import (
	"io"
	"net"
	"net/netip"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// unusedPort returns a port that is free on all addresses. One that the kernel picks for a single address may be in
// use by another process on the others.
func unusedPort(t *testing.T, network string) int {
	if network == "udp" {
		conn, err := net.ListenUDP(network, nil)
		require.NoError(t, err)
		defer conn.Close()
		return conn.LocalAddr().(*net.UDPAddr).Port
	}
	ln, err := net.ListenTCP(network, nil)
	require.NoError(t, err)
	defer ln.Close()
	return ln.Addr().(*net.TCPAddr).Port
}

func TestHasListener(t *testing.T) {
	s, err := Open()
	require.NoError(t, err)
	defer s.Close()
	for _, row := range []struct {
		network, at string
		gets        [3]bool // at 127.0.0.1, 127.0.0.2 and ::1
	}{
		{"tcp4", "127.0.0.1:", [3]bool{true, false, false}},
		{"tcp4", ":", [3]bool{true, true, false}},
		{"tcp6", ":", [3]bool{false, false, true}},
		{"tcp", ":", [3]bool{true, true, true}},
		{"udp4", "127.0.0.2:", [3]bool{false, true, false}},
		{"udp", ":", [3]bool{true, true, true}},
	} {
		t.Run(row.network+" "+row.at, func(t *testing.T) {
			protocol, port := uint8(unix.IPPROTO_TCP), unusedPort(t, row.network[:3])
			var socket io.Closer
			if row.network[:3] == "udp" {
				protocol = unix.IPPROTO_UDP
				socket, err = net.ListenPacket(row.network, row.at+strconv.Itoa(port))
			} else {
				socket, err = net.Listen(row.network, row.at+strconv.Itoa(port))
			}
			require.NoError(t, err)
			defer socket.Close()
			for i, a := range []string{"127.0.0.1", "127.0.0.2", "::1"} {
				gets, err := s.HasListener(protocol, netip.AddrPortFrom(netip.MustParseAddr(a), uint16(port)))
				require.NoError(t, err)
				require.Equal(t, row.gets[i], gets, a)
			}
		})
	}
}

func TestWideRangeNeedsNoMoreRequests(t *testing.T) {
	s, err := Open()
	require.NoError(t, err)
	defer s.Close()
	for network, protocol := range map[string]uint8{"tcp": unix.IPPROTO_TCP, "udp": unix.IPPROTO_UDP} {
		first := uint16(unusedPort(t, network))
		before := s.conn.Seq
		_, err := s.HasListenerIn(protocol, []Range{{netip.IPv6Loopback(), first, first}, {netip.IPv6Loopback(), 1, 65535}}, nil)
		require.NoError(t, err)
		require.LessOrEqual(t, int(s.conn.Seq-before), 4, "for each family, one for the first port and one for the rest")
	}
}
