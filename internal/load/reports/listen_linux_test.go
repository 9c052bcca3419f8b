package reports

import (
	"net/netip"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestListenAsksForALargeBuffer(t *testing.T) {
	conn, err := Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	require.NoError(t, err)
	defer conn.Close()
	raw, err := conn.SyscallConn()
	require.NoError(t, err)
	size := func() (n int) {
		require.NoError(t, raw.Control(func(fd uintptr) { n, err = syscall.GetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_RCVBUF) }))
		require.NoError(t, err)
		return n
	}
	got := size()
	require.NoError(t, conn.SetReadBuffer(receiveBuffer))
	require.Equal(t, size(), got, "as much as the system grants")
}
