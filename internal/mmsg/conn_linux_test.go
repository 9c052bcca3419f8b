package mmsg

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestConnReadsLikeAUDPConn(t *testing.T) {
	socket, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	c, self := NewConn(socket), socket.LocalAddr().(*net.UDPAddr).AddrPort()
	b := make([]byte, 5)
	for sent, want := range map[string]string{"": "", "fits": "fits", "too long": "too l"} {
		_, err = c.WriteToUDPAddrPort([]byte(sent), self)
		require.NoError(t, err)
		n, from, err := c.ReadFromUDPAddrPort(b)
		require.NoError(t, err)
		require.Equal(t, want, string(b[:n]))
		require.Equal(t, self, from)
	}
	require.NoError(t, c.Close())
	_, _, err = c.ReadFromUDPAddrPort(b)
	require.ErrorIs(t, err, net.ErrClosed)
}
