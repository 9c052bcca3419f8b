package node

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/tracking"
)

// Wrap counts the connections that ln accepts as this host's load, from Accept to Close. Use it with
// nodes from [New]. If the kernel already counts connections as they open and
// close, Wrap returns ln.
//
// ln must listen at all addresses of the host, as net.Listen("tcp", ":80") does, because connections
// from peers were dialled at the peers' addresses. Wrap all listeners of a service before they accept.
// If no TCP service has that name, Wrap logs a warning and returns ln.
func (n *Node) Wrap(service string, ln net.Listener) net.Listener {
	n.mu.Lock()
	defer n.mu.Unlock()
	sockets, known := n.sockets[service]
	switch {
	case !known:
		n.cfg.Logger.Warn("a listener's connections are not counted: no TCP service has this name; pass Wrap a name from Config.Services",
			"service", service)
		return ln
	case n.host.Datapath.Sockets(service).Opened != nil: // the kernel counts them as they come and go
		return ln
	case sockets.Opened == nil: // replace the kernel's polled count
		sockets = tracking.Sockets{Live: new(atomic.Int32), Opened: new(atomic.Uint32)}
		if tracking.Of(n.engine).SetSockets(service, sockets) != nil {
			return ln // the service is gone
		}
		n.sockets[service] = sockets
	}
	return &listener{Listener: ln, sockets: sockets}
}

type listener struct {
	net.Listener
	sockets tracking.Sockets
}

func (l *listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.sockets.Live.Add(1)
	l.sockets.Opened.Add(1)
	return &conn{Conn: c, live: l.sockets.Live}, nil
}

// A conn has the methods of a *net.TCPConn that servers look for. Without ReadFrom, files would
// be copied through user space. Without CloseWrite, a reset could overtake the last answer of
// an http.Server.
type conn struct {
	net.Conn
	live *atomic.Int32
	once sync.Once
}

func (c *conn) Close() error {
	c.once.Do(func() { c.live.Add(-1) })
	return c.Conn.Close()
}

func (c *conn) ReadFrom(r io.Reader) (int64, error) { return io.Copy(c.Conn, r) }

func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
