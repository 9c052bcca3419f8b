package rpc

import (
	"context"
	"net"
	"net/netip"
)

// A link stands for this host's calls and connections to one address. They end when it is cancelled.
type link struct {
	context.Context
	cancel context.CancelFunc
}

// linkTo returns the context that Disconnect ends for an address.
func (c *Channel) linkTo(addr netip.AddrPort) context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	l, exists := c.links[addr]
	if !exists {
		l.Context, l.cancel = context.WithCancel(context.Background())
		c.links[addr] = l
	}
	return l.Context
}

// Disconnect ends the calls to an address and closes their connections, so that the next calls use new ones. Call it
// when a peer is unreachable: its old connections may be dead without showing it. Other peers are not affected.
func (c *Channel) Disconnect(addr netip.AddrPort) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if l, exists := c.links[addr]; exists {
		l.cancel()
		delete(c.links, addr)
	}
}

// Close closes the connections to the peers. After that Call fails. If Run was called, it must have returned.
func (c *Channel) Close() {
	c.replaceKeys(new(keys))
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range c.links {
		l.cancel()
	}
	clear(c.links)
}

// An outboundConn is closed when its link ends.
type outboundConn struct {
	net.Conn
	stop func() bool
}

func newOutboundConn(link context.Context, conn net.Conn) net.Conn {
	stop := context.AfterFunc(link, func() { _ = conn.Close() })
	return outboundConn{Conn: conn, stop: stop}
}

// Close implements net.Conn.
func (c outboundConn) Close() error {
	c.stop()
	return c.Conn.Close()
}
