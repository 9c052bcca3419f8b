package control

import (
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"
	"slices"
)

// An inboundConn is a connection from a known address.
type inboundConn struct {
	net.Conn
	from  netip.Addr
	keys  *keys          // this host's keys when it came
	state http.ConnState // new until it is authenticated and has sent a request
}

// An admittingListener accepts the connections that the channel admits, and closes the rest.
type admittingListener struct {
	net.Listener
	c *Channel
}

func (l admittingListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if in := l.c.admit(conn); in != nil {
			return in, nil
		}
		_ = conn.Close()
	}
}

// admit returns nil for a connection that must be closed.
func (c *Channel) admit(conn net.Conn) *inboundConn {
	in := &inboundConn{Conn: conn, from: addrOf(conn.RemoteAddr().String()), keys: c.keys.Load()}
	if !c.cfg.Known(in.from) || c.limiter.delay(in.from) > 0 {
		return nil
	}
	c.limiter.charge(in.from, handshakeCost)
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.inbound[in.from]) >= maxConns && !c.evictConn(in.from) {
		return nil
	}
	c.inbound[in.from] = append(c.inbound[in.from], in)
	return in
}

// addrOf returns the address of a connection's remote end.
func addrOf(remote string) netip.Addr {
	from, _ := netip.ParseAddrPort(remote)
	return from.Addr().Unmap()
}

// evictConn closes the oldest connection from an address that has sent no request yet, or
// else one that is idle now. So neither idle connections, nor connections left over from a
// dead host, keep out a host that wants to call.
func (c *Channel) evictConn(from netip.Addr) bool {
	for _, state := range []http.ConnState{http.StateNew, http.StateIdle} {
		list := c.inbound[from]
		if i := slices.IndexFunc(list, func(in *inboundConn) bool { return in.state == state }); i >= 0 {
			_ = list[i].Close()
			c.inbound[from] = slices.Delete(list, i, i+1)
			return true
		}
	}
	return false
}

// trackConnState is called by the server when a connection's state changes.
func (c *Channel) trackConnState(conn net.Conn, state http.ConnState) {
	in := conn.(*tls.Conn).NetConn().(*inboundConn)
	c.mu.Lock()
	defer c.mu.Unlock()
	in.state = state
	switch state {
	case http.StateNew:
		c.serving.Add(1)
	case http.StateIdle:
		if in.keys != c.keys.Load() {
			_ = in.Close()
		}
	case http.StateClosed, http.StateHijacked:
		c.inbound[in.from] = slices.DeleteFunc(c.inbound[in.from], func(other *inboundConn) bool { return other == in })
		c.serving.Done()
	}
}
