package sockdiag

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestHasListener(t *testing.T) {
	s, err := Open()
	require.NoError(t, err)
	defer s.Close()
	for _, row := range []struct {
		network, at string
		gets        [3]bool // at 127.0.0.1, 127.0.0.2 and ::1
	}{
		{"tcp4", "127.0.0.1:0", [3]bool{true, false, false}},
		{"tcp4", ":0", [3]bool{true, true, false}},
		{"tcp6", ":0", [3]bool{false, false, true}},
		{"tcp", ":0", [3]bool{true, true, true}},
		{"udp4", "127.0.0.2:0", [3]bool{false, true, false}},
		{"udp", ":0", [3]bool{true, true, true}},
	} {
		t.Run(row.network+" "+row.at, func(t *testing.T) {
			protocol, port := uint8(unix.IPPROTO_TCP), 0
			if row.network[0] == 'u' {
				conn, err := net.ListenPacket(row.network, row.at)
				require.NoError(t, err)
				defer conn.Close()
				protocol, port = unix.IPPROTO_UDP, conn.LocalAddr().(*net.UDPAddr).Port
			} else {
				ln, err := net.Listen(row.network, row.at)
				require.NoError(t, err)
				defer ln.Close()
				port = ln.Addr().(*net.TCPAddr).Port
			}
			for i, a := range []string{"127.0.0.1", "127.0.0.2", "::1"} {
				gets, err := s.HasListener(protocol, netip.AddrPortFrom(netip.MustParseAddr(a), uint16(port)))
				require.NoError(t, err)
				require.Equal(t, row.gets[i], gets, a)
			}
		})
	}
}
