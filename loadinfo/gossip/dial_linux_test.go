package gossip

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

// The kernel would choose 127.0.0.1.
func TestStreamsComeFromTheListenersAddress(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.2:0")
	require.NoError(t, err)
	defer ln.Close()
	conn, err := dialFrom(ln)(t.Context(), ln.Addr().(*net.TCPAddr).AddrPort())
	require.NoError(t, err)
	defer conn.Close()
	require.Equal(t, "127.0.0.2", conn.LocalAddr().(*net.TCPAddr).IP.String())
}
