package dprtest_test

import (
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// Both ends write before either reads, as TLS does when both close at once.
func TestListenerBuffersLikeTCP(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, from := dprtest.Listen(netip.MustParseAddrPort("192.0.2.1:80")), netip.MustParseAddr("192.0.2.2")
		client, err := l.Dial(from)
		require.NoError(t, err)
		server, err := l.Accept()
		require.NoError(t, err)
		for _, c := range []net.Conn{client, server} {
			_, err := io.WriteString(c, "bye")
			require.NoError(t, err)
		}

		require.NoError(t, client.SetDeadline(time.Now().Add(time.Second)))
		got, err := io.ReadAll(client)
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Equal(t, "bye", string(got))
		_, err = io.WriteString(client, "too late")
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)

		require.NoError(t, client.Close())
		got, err = io.ReadAll(server)
		require.NoError(t, err)
		require.Equal(t, "bye", string(got))

		require.NoError(t, l.Close())
		_, err = l.Dial(from)
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}
