package gossip

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

// Where the listener has no address, the kernel chooses 127.0.0.1.
func TestStreamsComeFromTheListenersAddress(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.2:0")
	require.NoError(t, err)
	defer ln.Close()
	for own, want := range map[net.Addr]string{
		ln.Addr(): "127.0.0.2", &net.TCPAddr{IP: net.IPv6unspecified}: "127.0.0.1", &net.UnixAddr{}: "127.0.0.1",
	} {
		conn, err := dialFrom(listensAt{addr: own})(t.Context(), ln.Addr().(*net.TCPAddr).AddrPort())
		require.NoError(t, err)
		require.Equal(t, want, conn.LocalAddr().(*net.TCPAddr).IP.String())
		conn.Close()
	}
}
