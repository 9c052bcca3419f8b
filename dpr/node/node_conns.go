package node

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"time"
	"weak"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
)

// A connSet knows whether accepted connections are still open. The datapath cannot tell: it also counts those
// of a program that shares the port. A wrapper could, but would hide the *net.TCPConn from the server.
type connSet struct {
	mu        sync.Mutex
	accepting int // calls of accept that may yet add a connection
	conns     []acceptedConn
	pruneAt   int // the length of conns at which accept prunes next
}

func (s *connSet) accept(ln net.Listener) (net.Conn, error) {
	s.mu.Lock()
	s.accepting++
	s.mu.Unlock()
	c, err := ln.Accept()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.accepting--
	if err != nil {
		return nil, err
	}
	if len(s.conns) >= s.pruneAt {
		s.prune()
	}
	s.conns = append(s.conns, newAcceptedConn(c))
	return c, nil
}

// prune forgets the closed connections. It runs again when the list has doubled, so that accept costs the
// same however many are open.
func (s *connSet) prune() {
	s.conns = slices.DeleteFunc(s.conns, acceptedConn.isClosed)
	const minGrowth = 64
	s.pruneAt = 2*len(s.conns) + minGrowth
}

// endIdle ends the connections that are not spared, and reports whether all are closed and no more are being accepted.
// A connection's server reads the end of the stream, and closes the connection as if the client had.
func (s *connSet) endIdle(spare datapath.Spare) (isEmpty bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.prune()
	for _, c := range s.conns {
		c.endIdle(spare)
	}
	return len(s.conns) == 0 && s.accepting == 0
}

// An acceptedConn is a member of a connSet. It holds a socket weakly, so that the collector still closes forgotten ones.
type acceptedConn struct {
	socket weak.Pointer[net.TCPConn]
	other  machineConn // in place of a socket
}

// A machineConn is a connection that the listener of a Machine has accepted.
type machineConn interface {
	net.Conn
	CloseRead() error
	IsClosed() bool
	IdleTime() time.Duration
}

func newAcceptedConn(c net.Conn) acceptedConn {
	socket, _ := c.(*net.TCPConn)
	other, _ := c.(machineConn)
	return acceptedConn{socket: weak.Make(socket), other: other}
}

// isClosed reports whether c is closed or was collected.
func (c acceptedConn) isClosed() bool {
	socket := c.socket.Value()
	if socket == nil {
		return c.other == nil || c.other.IsClosed()
	}
	return isClosedSocket(socket)
}

// isClosedSocket reports whether the program has closed a socket. It makes no system call.
func isClosedSocket(socket syscall.Conn) bool {
	raw, err := socket.SyscallConn()
	return err != nil || raw.Control(func(uintptr) {}) != nil
}

// endIdle ends c unless it is spared. CloseRead fails only if c has ended.
func (c acceptedConn) endIdle(spare datapath.Spare) {
	if socket := c.socket.Value(); socket != nil && !spare(innerTuple(socket), idleTime(socket)) {
		_ = socket.CloseRead()
	} else if c.other != nil && !spare(innerTuple(c.other), c.other.IdleTime()) {
		_ = c.other.CloseRead()
	}
}

// innerTuple returns the ends of an accepted connection.
func innerTuple(c net.Conn) dpr.FlowKey {
	end := func(a net.Addr) netip.AddrPort {
		tcp, _ := a.(*net.TCPAddr) // nil has the zero AddrPort
		at := tcp.AddrPort()
		return netip.AddrPortFrom(at.Addr().Unmap().WithZone(""), at.Port())
	}
	return dpr.FlowKey{Client: end(c.RemoteAddr()), Frontend: end(c.LocalAddr())}
}
