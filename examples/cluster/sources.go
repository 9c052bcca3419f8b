package main

import (
	"context"
	"net"
	"net/netip"
	"sync"
)

// A sourceCheck finds the SYN-ACKs that reach a client from an address that it has not dialled.
type sourceCheck struct {
	dialled, replied sync.Map // sets of ends
}

// The ends of a connection are the client's port and the server's address.
type ends struct {
	port uint16
	addr netip.Addr
}

// recordDials returns a dialer that notes each connection.
func (c *sourceCheck) recordDials(dial dialer) dialer {
	return func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		conn, err := dial(ctx, to)
		if err == nil {
			c.dialled.Store(ends{conn.LocalAddr().(*net.TCPAddr).AddrPort().Port(), to.Addr()}, nil)
		}
		return conn, err
	}
}

func (c *sourceCheck) recordSynAck(clientPort uint16, from netip.Addr) {
	c.replied.Store(ends{clientPort, from.Unmap()}, nil)
}

// countWrongSources counts the replies that belong to no connection. The count is exact once all dials have returned.
func (c *sourceCheck) countWrongSources() (wrong int) {
	for e := range c.replied.Range {
		if _, isDialled := c.dialled.Load(e); !isDialled {
			wrong++
		}
	}
	return wrong
}
