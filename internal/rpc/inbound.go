package rpc

import (
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"
	"slices"
)

// An inboundConn is a connection from a known address, whose caller has the cluster's key.
type inboundConn struct {
	net.Conn
	caller string         // its verified ID, from its first request on
	keys   *keys          // this host's keys when it came
	state  http.ConnState // new until it is authenticated and has sent a request
}

// An admittingListener accepts the connections from known addresses, and closes the rest.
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
		if from, _ := netip.ParseAddrPort(conn.RemoteAddr().String()); l.c.cfg.Known(from.Addr().Unmap()) {
			return &inboundConn{Conn: conn, keys: l.c.keys.Load()}, nil
		}
		_ = conn.Close()
	}
}

// makeRoom closes one of a caller's connections if it has as many as it may: the oldest idle one, or else the oldest.
// A caller keeps to that limit itself, so the surplus is left over from abandoned calls, or from before a crash.
func (c *Channel) makeRoom(caller string) {
	own := slices.DeleteFunc(slices.Clone(c.inbound), func(in *inboundConn) bool { return in.caller != caller })
	if len(own) >= int(numLanes)*maxConns {
		isIdle := func(in *inboundConn) bool { return in.state == http.StateIdle }
		victim := own[0]
		if i := slices.IndexFunc(own, isIdle); i >= 0 {
			victim = own[i]
		}
		_ = victim.Close()
		c.forget(victim)
	}
}

func (c *Channel) forget(in *inboundConn) {
	c.inbound = slices.DeleteFunc(c.inbound, func(other *inboundConn) bool { return other == in })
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
		c.inbound = append(c.inbound, in)
	case http.StateActive:
		if in.caller == "" {
			caller := claimedID(conn.(*tls.Conn).ConnectionState())
			c.makeRoom(caller)
			in.caller = caller
		}
	case http.StateIdle:
		if in.keys != c.keys.Load() {
			_ = in.Close()
		}
	case http.StateClosed, http.StateHijacked:
		c.forget(in)
		c.serving.Done()
	}
}
