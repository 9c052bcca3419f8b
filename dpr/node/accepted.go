package node

import (
	"net"
	"slices"
	"sync"
	"weak"
)

// A connSet knows whether accepted connections are still open. The datapath cannot tell: it also counts those
// of a program that shares the port. A wrapper could, but would hide the *net.TCPConn from the server.
type connSet struct {
	mu        sync.Mutex
	accepting int // calls of accept that may yet add a connection
	conns     []func() (isClosed bool)
	pruneAt   int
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
	s.conns = append(s.conns, watchConn(c))
	return c, nil
}

// prune forgets the closed connections. It runs again when their number has doubled, so that accept costs the
// same however many are open.
func (s *connSet) prune() {
	s.conns = slices.DeleteFunc(s.conns, func(isClosed func() bool) bool { return isClosed() })
	s.pruneAt = 2*len(s.conns) + 64
}

// isEmpty reports whether all connections are closed, and no more are being accepted.
func (s *connSet) isEmpty() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.conns) > 0 && s.conns[0]() {
		s.conns = s.conns[1:]
	}
	return len(s.conns) == 0 && s.accepting == 0
}

// watchConn returns a function that reports whether c is closed. It holds a socket weakly, so that the collector
// still closes forgotten ones.
func watchConn(c net.Conn) (closed func() bool) {
	switch c := c.(type) {
	case *net.TCPConn:
		p := weak.Make(c)
		return func() bool { return isClosed(p.Value()) }
	case interface{ IsClosed() bool }: // from a Machine
		return c.IsClosed
	}
	return func() bool { return true }
}

// isClosed reports whether c is closed or was collected. It makes no system call.
func isClosed(c *net.TCPConn) bool {
	if c == nil {
		return true
	}
	raw, err := c.SyscallConn()
	return err != nil || raw.Control(func(uintptr) {}) != nil
}
