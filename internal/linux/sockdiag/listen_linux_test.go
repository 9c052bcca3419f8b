package sockdiag

import (
	"io"
	"net"
	"net/netip"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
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

// requireUDPDiag skips a test if the kernel lacks the optional module that lists UDP sockets.
func requireUDPDiag(t *testing.T, s *Socket) {
	t.Helper()
	skip.Missing(t, s.dump(selection{protocol: unix.IPPROTO_UDP}, func([]byte) {}))
}

func TestHasListener(t *testing.T) {
	s := openForTest(t)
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
			if row.gets[2] {
				skip.WithoutIPv6(t)
			}
			protocol, port := uint8(unix.IPPROTO_TCP), unusedPort(t, row.network[:3])
			var socket io.Closer
			var err error
			if row.network[:3] == "udp" {
				protocol = unix.IPPROTO_UDP
				requireUDPDiag(t, s)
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
	s := openForTest(t)
	requireUDPDiag(t, s)
	for network, protocol := range map[string]uint8{"tcp": unix.IPPROTO_TCP, "udp": unix.IPPROTO_UDP} {
		first := uint16(unusedPort(t, network))
		before := s.conn.Seq
		_, err := s.HasListenerIn(protocol, []Range{{netip.IPv6Loopback(), first, first}, {netip.IPv6Loopback(), 1, 65535}}, nil)
		require.NoError(t, err)
		require.LessOrEqual(t, int(s.conn.Seq-before), 4, "for each family, one for the first port and one for the rest")
	}
}

// The kernel has no module for an experimental protocol, so it responds as a kernel without tcp_diag does for TCP.
func TestMissingModuleIsNoEmptyList(t *testing.T) {
	const experimental = 253
	openForTest(t)
	s, err := open(experimental)
	require.ErrorContains(t, err, "the kernel cannot list sockets")
	require.Nil(t, s)
}
