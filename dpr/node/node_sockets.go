package node

import (
	"context"
	"io"
	"maps"
	"net"
	"slices"
	"sync"
)

// A socketSet has the listeners and packet connections of a node's services. Several goroutines may use it at once.
type socketSet struct {
	listening      context.Context // done when the node has closed its listeners
	stopListening  context.CancelFunc
	hadPacketConn  context.Context // done once the set has had a packet connection
	notePacketConn context.CancelFunc

	mu       sync.Mutex
	open     map[io.Closer]string // the open sockets, with their services
	listened map[string]bool      // the services that have had a socket; the others have servers of their own
}

func newSocketSet() *socketSet {
	s := &socketSet{open: make(map[io.Closer]string), listened: make(map[string]bool)}
	s.listening, s.stopListening = context.WithCancel(context.Background())
	s.hadPacketConn, s.notePacketConn = context.WithCancel(context.Background())
	return s
}

func (s *socketSet) add(socket io.Closer, service string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open[socket] = service
	s.listened[service] = true
	if !isListener(socket) {
		s.notePacketConn()
	}
}

// remove forgets a socket, and returns its service.
func (s *socketSet) remove(socket io.Closer) (service string, wasOpen bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	service, wasOpen = s.open[socket]
	delete(s.open, socket)
	return service, wasOpen
}

// matching returns the open sockets that match.
func (s *socketSet) matching(match func(io.Closer) bool) (list []io.Closer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for socket := range s.open {
		if match(socket) {
			list = append(list, socket)
		}
	}
	return list
}

// of returns the open sockets of a service.
func (s *socketSet) of(service string) (list []io.Closer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for socket, name := range s.open {
		if name == service {
			list = append(list, socket)
		}
	}
	return list
}

// services returns the services that have ever had a socket.
func (s *socketSet) services() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.listened))
}

// hasListened reports whether the program has ever got a socket for a service from the node.
func (s *socketSet) hasListened() bool { return len(s.services()) > 0 }

func (s *socketSet) hasListeners() bool { return len(s.matching(isListener)) > 0 }

func isListener(socket io.Closer) bool {
	_, ok := socket.(*listener)
	return ok
}

func isClosedPacketConn(socket io.Closer) bool {
	switch c := socket.(type) {
	case *net.UDPConn:
		return isClosedSocket(c)
	case interface{ IsClosed() bool }: // a socket of a platform.Machine
		return c.IsClosed()
	}
	return false
}
