package dprtest

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"
)

// A Listener is a [net.Listener] in memory, for tests under testing/synctest. It is safe for concurrent use.
//
// As with TCP, a caller is connected before anybody accepts, and a write does not wait for the reader. [net.Pipe]
// cannot carry TLS in such tests: if both ends close at once, each waits for the other to read its last alert.
// net/http holds a mutex meanwhile, and a goroutine that waits for a mutex stops synctest's clock, so no deadline
// ends the wait.
type Listener struct {
	addr    netip.AddrPort
	changed *sync.Cond // its lock guards the fields below
	backlog []net.Conn
	closed  bool
}

// Listen returns a Listener that has an address.
func Listen(addr netip.AddrPort) *Listener {
	return &Listener{addr: addr, changed: sync.NewCond(new(sync.Mutex))}
}

// Dial connects to the listener from an address. It does not block. A closed listener refuses the connection.
func (l *Listener) Dial(from netip.Addr) (net.Conn, error) {
	caller := &conn{addr: netip.AddrPortFrom(from, 1024), changed: sync.NewCond(new(sync.Mutex))}
	caller.peer = &conn{addr: l.addr, peer: caller, changed: caller.changed}
	if !l.Offer(caller.peer) {
		return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	}
	return caller, nil
}

// Offer queues a connection of any kind for Accept, unless the listener is closed. It reports whether it has.
func (l *Listener) Offer(c net.Conn) bool {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()
	if l.closed {
		return false
	}
	l.backlog = append(l.backlog, c)
	l.changed.Broadcast()
	return true
}

// Accept waits for the next connection.
func (l *Listener) Accept() (net.Conn, error) {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()
	for len(l.backlog) == 0 {
		if l.closed {
			return nil, net.ErrClosed
		}
		l.changed.Wait()
	}
	c := l.backlog[0]
	l.backlog = l.backlog[1:]
	return c, nil
}

// Addr returns the listener's address.
func (l *Listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

// Close closes the listener, and the connections that have not been accepted.
func (l *Listener) Close() error {
	l.changed.L.Lock()
	backlog := l.backlog
	l.backlog, l.closed = nil, true
	l.changed.Broadcast()
	l.changed.L.Unlock() // A connection's Close may need a lock that a caller of Offer holds.
	for _, c := range backlog {
		_ = c.Close()
	}
	return nil
}

// A conn is one end of a Listener's connection. Its buffer has no limit.
type conn struct {
	addr     netip.AddrPort
	peer     *conn
	changed  *sync.Cond // both ends share it, and its lock guards the fields below
	received bytes.Buffer
	closed   bool

	readBy, writeBy time.Time // the deadlines
}

func hasPassed(deadline time.Time) bool { return !deadline.IsZero() && time.Until(deadline) <= 0 }

func (c *conn) Read(b []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()
	for {
		switch {
		case c.closed:
			return 0, net.ErrClosed
		case hasPassed(c.readBy):
			return 0, os.ErrDeadlineExceeded
		case c.received.Len() > 0:
			return c.received.Read(b)
		case c.peer.closed:
			return 0, io.EOF
		}
		c.awaitChange()
	}
}

// awaitChange waits until either end has changed, or the deadline for reading has come.
func (c *conn) awaitChange() {
	if !c.readBy.IsZero() {
		defer time.AfterFunc(time.Until(c.readBy), func() { c.change(func() {}) }).Stop()
	}
	c.changed.Wait()
}

// change calls f under the lock, and wakes the readers of both ends.
func (c *conn) change(f func()) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()
	f()
	c.changed.Broadcast()
}

func (c *conn) Write(b []byte) (n int, err error) {
	c.change(func() {
		switch {
		case c.closed:
			err = net.ErrClosed
		case hasPassed(c.writeBy):
			err = os.ErrDeadlineExceeded
		case c.peer.closed:
			err = syscall.EPIPE
		default:
			n, err = c.peer.received.Write(b)
		}
	})
	return n, err
}

func (c *conn) Close() error                       { c.change(func() { c.closed = true }); return nil }
func (c *conn) SetReadDeadline(t time.Time) error  { c.change(func() { c.readBy = t }); return nil }
func (c *conn) SetDeadline(t time.Time) error      { _ = c.SetWriteDeadline(t); return c.SetReadDeadline(t) }
func (c *conn) SetWriteDeadline(t time.Time) error { c.change(func() { c.writeBy = t }); return nil }
func (c *conn) LocalAddr() net.Addr                { return net.TCPAddrFromAddrPort(c.addr) }
func (c *conn) RemoteAddr() net.Addr               { return c.peer.LocalAddr() }
