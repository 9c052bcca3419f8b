package control

import (
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"
	"slices"
)

// A inboundConn is a connection from a known address.
type inboundConn struct {
	net.Conn
	from  netip.Addr
	keys  *keys          // this host's keys when it came
	state http.ConnState // new until it has proved its identity and asked
}

// A admittingListener accepts the connections that the channel admits, and closes the rest.
type admittingListener struct {
	net.Listener
	c *Channel
}

func (d admittingListener) Accept() (net.Conn, error) {
	for {
		conn, err := d.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if g := d.c.admit(conn); g != nil {
			return g, nil
		}
		_ = conn.Close()
	}
}

// admit returns nil for a connection that must be closed.
func (c *Channel) admit(conn net.Conn) *inboundConn {
	g := &inboundConn{Conn: conn, from: addrOf(conn.RemoteAddr().String()), keys: c.keys.Load()}
	if !c.cfg.Known(g.from) || c.limiter.delay(g.from) > 0 {
		return nil
	}
	c.limiter.charge(g.from, handshakeCost)
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.inbound[g.from]) >= maxConns && !c.evictConn(g.from) {
		return nil
	}
	c.inbound[g.from] = append(c.inbound[g.from], g)
	return g
}

// addrOf returns the address of a connection's remote end.
func addrOf(remote string) netip.Addr {
	from, _ := netip.ParseAddrPort(remote)
	return from.Addr().Unmap()
}

// evictConn closes the oldest connection from an address that has not asked anything yet, or
// else one that is idle now. So neither idle connections, nor connections left over from a
// dead host, keep out a host that wants to ask.
func (c *Channel) evictConn(from netip.Addr) bool {
	for _, state := range []http.ConnState{http.StateNew, http.StateIdle} {
		list := c.inbound[from]
		if i := slices.IndexFunc(list, func(g *inboundConn) bool { return g.state == state }); i >= 0 {
			_ = list[i].Close()
			c.inbound[from] = slices.Delete(list, i, i+1)
			return true
		}
	}
	return false
}

// trackConnState is called by the server when a connection's state changes.
func (c *Channel) trackConnState(conn net.Conn, state http.ConnState) {
	g := conn.(*tls.Conn).NetConn().(*inboundConn)
	c.mu.Lock()
	defer c.mu.Unlock()
	g.state = state
	switch state {
	case http.StateNew:
		c.serving.Add(1)
	case http.StateIdle:
		if g.keys != c.keys.Load() {
			_ = g.Close()
		}
	case http.StateClosed, http.StateHijacked:
		c.inbound[g.from] = slices.DeleteFunc(c.inbound[g.from], func(other *inboundConn) bool { return other == g })
		c.serving.Done()
	}
}
