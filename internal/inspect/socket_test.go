package inspect

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A chanListener accepts the connections that are sent to it.
type chanListener chan net.Conn

func (l chanListener) Accept() (net.Conn, error) {
	if c, isOpen := <-l; isOpen {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (l chanListener) Close() error {
	close(l)
	return nil
}

func (chanListener) Addr() net.Addr { return new(net.UnixAddr) }

// The router has a higher priority than its clients, so it can starve them.
func TestStarvedClientGetsItsAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ln := make(chanListener)
		server := NewServer(http.NotFoundHandler())
		go server.Serve(ln)
		defer server.Close()
		askAfter := func(delay time.Duration) error {
			client, accepted := net.Pipe()
			defer client.Close()
			ln <- accepted
			time.Sleep(delay)
			if _, err := io.WriteString(client, "GET / HTTP/1.0\r\n\r\n"); err != nil {
				return err
			}
			_, err := http.ReadResponse(bufio.NewReader(client), nil)
			return err
		}
		require.NoError(t, askAfter(5*time.Second))
		require.Error(t, askAfter(time.Hour), "a silent client loses its connection")
	})
}
