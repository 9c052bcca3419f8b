// Package connlimit limits the number of connections to a server, and so its memory. Nobody
// can keep others out by holding connections.
package connlimit

import (
	"net"
	"net/netip"
	"slices"
	"sync"
)

// Listener returns a listener that has at most max open connections. If one more comes, the
// client with the most connections loses its oldest. So a client that holds many
// connections takes no places from clients with fewer, and new clients always get one.
// Connections are as safe for concurrent use as those of l.
func Listener(l net.Listener, max int) net.Listener {
	return &listener{Listener: l, max: max, perClient: make(map[netip.Prefix]int)}
}

type listener struct {
	net.Listener
	max int

	mu        sync.Mutex
	open      []*conn              // the oldest first
	perClient map[netip.Prefix]int // how many a client has
}

type conn struct {
	net.Conn
	l      *listener
	client netip.Prefix
}

func (l *listener) Accept() (net.Conn, error) {
	accepted, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &conn{accepted, l, clientAt(accepted.RemoteAddr())}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.open = append(l.open, c)
	l.perClient[c.client]++
	if len(l.open) > l.max {
		victim := l.pickVictim()
		l.remove(victim)
		_ = victim.Conn.Close() // its handler notices
	}
	return c, nil
}

// pickVictim returns the oldest connection of the clients that have the most.
func (l *listener) pickVictim() *conn {
	return slices.MaxFunc(l.open, func(a, b *conn) int { return l.perClient[a.client] - l.perClient[b.client] })
}

func (l *listener) remove(c *conn) {
	i := slices.Index(l.open, c)
	if i < 0 {
		return
	}
	l.open = slices.Delete(l.open, i, i+1)
	l.perClient[c.client]--
	if l.perClient[c.client] == 0 {
		delete(l.perClient, c.client)
	}
}

func (c *conn) Close() error {
	c.l.mu.Lock()
	c.l.remove(c)
	c.l.mu.Unlock()
	return c.Conn.Close()
}

// clientAt identifies a client by its address, or by its /64 for IPv6, since a client may
// have all of that.
func clientAt(a net.Addr) netip.Prefix {
	at, _ := netip.ParseAddrPort(a.String())
	addr := at.Addr().Unmap().WithZone("")
	client, _ := addr.Prefix(min(addr.BitLen(), 64))
	return client
}
