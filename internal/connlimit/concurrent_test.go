//go:build race

package connlimit

import (
	"net"
	"testing"

	"github.com/carom-dpr/carom/internal/pairwise"
)

// A flood is a listener at which a connection is always waiting.
type flood struct{ net.Listener }

func (flood) Accept() (net.Conn, error) {
	c, _ := net.Pipe()
	return c, nil
}

func TestListenerPairwise(t *testing.T) {
	l := Listener(flood{}, 2)
	var c net.Conn
	pairwise.After(func() { c, _ = l.Accept() }, func() { _, _ = l.Accept() }, func() { _ = c.Close() })
}
