package inmem

import (
	"io"
	"net"
	"net/netip"
	"sync/atomic"
)

// ListenTCP opens a TCP port for a server, at all addresses of the host. [Host.CloseSockets] closes it, and so does the
// cluster's end. Any goroutine may call it.
func (h *Host) ListenTCP(port uint16) (net.Listener, error) {
	ln, err := h.Listen(port)
	if err != nil {
		return nil, err
	}
	l := &listener{Listener: ln}
	h.sockets.Store(l, true)
	return l, nil
}

// ListenUDP is ListenTCP for a UDP port at the host's first address.
func (h *Host) ListenUDP(port uint16) (net.PacketConn, error) {
	conn, err := h.ListenPacket(netip.AddrPortFrom(h.addr, port))
	if err != nil {
		return nil, err
	}
	c := &packetConn{PacketConn: conn}
	h.sockets.Store(c, true)
	return c, nil
}

// CloseSockets closes what ListenTCP and ListenUDP have opened.
func (h *Host) CloseSockets() {
	for socket := range h.sockets.Range {
		h.sockets.Delete(socket)
		socket.(io.Closer).Close() // Its server may have closed it already.
	}
}

// A closeMark remembers that a socket was closed. Servers need to know, and gVisor's errors do not tell.
type closeMark struct{ isClosed atomic.Bool }

// explain replaces the error of a closed socket with the one that package net would return.
func (m *closeMark) explain(err error) error {
	if err != nil && m.isClosed.Load() {
		return net.ErrClosed
	}
	return err
}

type listener struct {
	net.Listener
	closeMark
}

func (l *listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return c, l.explain(err)
}

func (l *listener) Close() error {
	l.isClosed.Store(true)
	return l.Listener.Close()
}

type packetConn struct {
	net.PacketConn
	closeMark
}

func (c *packetConn) ReadFrom(b []byte) (int, net.Addr, error) {
	n, from, err := c.PacketConn.ReadFrom(b)
	return n, from, c.explain(err)
}

func (c *packetConn) Close() error {
	c.isClosed.Store(true)
	return c.PacketConn.Close()
}
