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
	"github.com/carom-dpr/carom/internal/flow/flowstate"
)

// A connSet knows whether accepted connections are still open. The datapath cannot tell: it also counts those
// of a program that shares the port. A wrapper could, but would hide the *net.TCPConn from the server.
type connSet struct {
	ports sync.Map

	mu        sync.Mutex
	accepting int // calls of accept that may yet add a connection
	conns     []acceptedConn
	pruneAt   int // the length of conns at which accept prunes next
}

func (s *connSet) accept(ln net.Listener, service string) (net.Conn, error) {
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
	accepted := newAcceptedConn(c, service)
	s.conns = append(s.conns, accepted)
	s.ports.LoadOrStore(accepted.inner.Frontend.Port(), true)
	return c, nil
}

// prune forgets the closed connections. It runs again when the list has doubled, so that accept costs the
// same however many are open.
func (s *connSet) prune() {
	s.conns = slices.DeleteFunc(s.conns, acceptedConn.isClosed)
	const minGrowth = 64
	s.pruneAt = 2*len(s.conns) + minGrowth
}

// list returns the open connections, and reports whether more may be about to be accepted.
func (s *connSet) list() (open []acceptedConn, isAccepting bool) {
	s.mu.Lock()
	conns := slices.Clone(s.conns) // The rest takes longer, and a peer's stop must not hold up accept.
	isAccepting = s.accepting > 0
	s.mu.Unlock()
	return slices.DeleteFunc(conns, acceptedConn.isClosed), isAccepting
}

// hasAcceptedAt reports whether the set has ever had a connection at a local port.
func (s *connSet) hasAcceptedAt(port uint16) bool {
	_, has := s.ports.Load(port)
	return has
}

// An acceptedConn is a member of a connSet. It holds a socket weakly, so that the collector still closes forgotten ones.
type acceptedConn struct {
	socket     weak.Pointer[net.TCPConn]
	other      machineConn // in place of a socket
	service    string
	inner      dpr.FlowKey
	acceptedAt time.Time
}

// A machineConn is a connection that the listener of a Machine has accepted.
type machineConn interface {
	net.Conn
	CloseRead() error
	IsClosed() bool
	Traffic() flowstate.Traffic
}

func newAcceptedConn(c net.Conn, service string) acceptedConn {
	socket, _ := c.(*net.TCPConn)
	other, _ := c.(machineConn)
	return acceptedConn{socket: weak.Make(socket), other: other, service: service, inner: innerTuple(c), acceptedAt: time.Now()}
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

func (c acceptedConn) traffic() flowstate.Traffic {
	if c.other != nil {
		return c.other.Traffic()
	}
	if traffic, isKnown := kernelTraffic(c.socket.Value()); isKnown {
		return traffic
	}
	return flowstate.Traffic{Silence: time.Since(c.acceptedAt)} // Wrap's own clock then decides alone.
}

// end lets c's server read the end of the stream, so that it closes the connection as if the client had. CloseRead fails
// only if c has ended.
func (c acceptedConn) end() {
	if socket := c.socket.Value(); socket != nil {
		_ = socket.CloseRead()
	} else if c.other != nil {
		_ = c.other.CloseRead()
	}
}

// innerTuple returns the ends of an accepted connection.
func innerTuple(c net.Conn) dpr.FlowKey {
	end := func(a net.Addr) netip.AddrPort {
		tcp, _ := a.(*net.TCPAddr) // nil has the zero AddrPort
		return plainEnd(tcp.AddrPort())
	}
	return dpr.FlowKey{Client: end(c.RemoteAddr()), Frontend: end(c.LocalAddr())}
}

// plainEnd returns one end of a connection as the datapaths name it.
func plainEnd(at netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(at.Addr().Unmap().WithZone(""), at.Port())
}
