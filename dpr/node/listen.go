package node

import (
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"weak"

	"github.com/carom-dpr/carom/dpr"
)

// Listen is [Join] and [Member.Listen] in one line, for the first of cfg's services. It fails only for
// mistakes in cfg, and where [net.Listen] would, such as on port 80 without privileges.
//
// When the last listener is closed, the member shuts down in the background: the router ends once no
// connection needs it. Before the program exits, wait for that with ln.Member().Shutdown.
func Listen(cfg Config) (*Listener, error) {
	if len(cfg.Services) == 0 {
		cfg.closeTUN()
		return nil, errors.New("node: Services is empty: give the one to listen for")
	}
	m, err := newMember(cfg)
	if err != nil {
		return nil, err
	}
	m.endsWithListeners = true
	ln, err := m.Listen(m.cfg.Services[0].Name)
	if err != nil {
		m.cfg.closeTUN()
		return nil, err
	}
	m.start()
	return ln, nil
}

// A Listener accepts a service's connections that this host serves, whichever their entry host is.
type Listener struct {
	tcp    *net.TCPListener
	member *Member
}

// Accept waits for the next connection, which is a [*net.TCPConn].
func (l *Listener) Accept() (net.Conn, error) { return l.member.accepted.accept(l.tcp) }

// Addr returns the address that l listens at.
func (l *Listener) Addr() net.Addr { return l.tcp.Addr() }

// Close stops listening, and returns at once. Accepted connections go on. If l was the service's last
// listener, new connections go to the peers from now on.
func (l *Listener) Close() error {
	l.member.removeSocket(l)
	return l.tcp.Close()
}

// Member returns the member that l belongs to.
func (l *Listener) Member() *Member { return l.member }

// A packetConn has all methods of a *net.UDPConn, since QUIC libraries look for them.
type packetConn struct {
	*net.UDPConn
	member *Member
}

func (c *packetConn) Close() error {
	c.member.removeSocket(c)
	return c.UDPConn.Close()
}

// Listen listens on the port of one of the TCP services, at all addresses of this host.
func (m *Member) Listen(service string) (*Listener, error) {
	addr, err := m.listenAddr(service, dpr.TCP)
	if err != nil {
		return nil, err
	}
	ln, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("node: service %q: %w", service, err)
	}
	l, err := m.Adopt(service, ln)
	if err != nil {
		ln.Close()
	}
	return l, err
}

// ListenPacket is Listen for a UDP service. The result has the methods of a [*net.UDPConn]. Closing a
// service's last one moves its flows to the peers.
func (m *Member) ListenPacket(service string) (net.PacketConn, error) {
	addr, err := m.listenAddr(service, dpr.UDP)
	if err != nil {
		return nil, err
	}
	conn, err := net.ListenPacket("udp", addr)
	if err != nil {
		return nil, fmt.Errorf("node: service %q: %w", service, err)
	}
	c, err := m.AdoptPacket(service, conn)
	if err != nil {
		conn.Close()
	}
	return c, err
}

// Adopt is Listen for a [*net.TCPListener] that the caller made or inherited, on a port of the service. Accept
// from the result, and close only that. After an error ln is still the caller's.
//
// A shared socket must stay non-blocking, or closing its listeners hangs. Note that os/exec makes the result
// of TCPListener.File blocking, for all processes that have the socket.
func (m *Member) Adopt(service string, ln net.Listener) (*Listener, error) {
	tcp, ok := ln.(*net.TCPListener)
	if !ok {
		return nil, fmt.Errorf("node: service %q: the listener is a %T: adopt the *net.TCPListener, and wrap the result", service, ln)
	}
	l := &Listener{tcp: tcp, member: m}
	if err := m.addSocket(l, service, dpr.TCP, tcp.Addr().(*net.TCPAddr).Port); err != nil {
		return nil, err
	}
	return l, nil
}

// AdoptPacket is Adopt for a [*net.UDPConn].
func (m *Member) AdoptPacket(service string, conn net.PacketConn) (net.PacketConn, error) {
	udp, ok := conn.(*net.UDPConn)
	if !ok {
		return nil, fmt.Errorf("node: service %q: the connection is a %T: adopt the *net.UDPConn, and wrap the result", service, conn)
	}
	c := &packetConn{UDPConn: udp, member: m}
	if err := m.addSocket(c, service, dpr.UDP, udp.LocalAddr().(*net.UDPAddr).Port); err != nil {
		return nil, err
	}
	return c, nil
}

// findService returns the service with the name, which must have the protocol.
func (m *Member) findService(name string, proto dpr.Proto) (*Service, error) {
	i := slices.IndexFunc(m.cfg.Services, func(s Service) bool { return s.Name == name })
	if i < 0 {
		return nil, fmt.Errorf("node: service %q is not among the services: give the name of one", name)
	}
	s := &m.cfg.Services[i]
	if s.Proto != proto {
		return nil, fmt.Errorf("node: service %q is %v: use Member.Listen or Adopt for TCP, and ListenPacket or AdoptPacket for UDP", name, s.Proto)
	}
	return s, nil
}

// listenAddr returns the address at which to listen for a service.
func (m *Member) listenAddr(name string, proto dpr.Proto) (string, error) {
	s, err := m.findService(name, proto)
	if err != nil {
		return "", err
	}
	if s.PortEnd > s.Port || len(s.MorePorts) > 0 {
		return "", fmt.Errorf("node: service %q has several ports: open a socket for each, and pass it to Member.Adopt or AdoptPacket", name)
	}
	return fmt.Sprintf(":%d", s.Port), nil
}

// addSocket records an open socket of a service.
func (m *Member) addSocket(socket io.Closer, name string, proto dpr.Proto, port int) error {
	s, err := m.findService(name, proto)
	if err != nil {
		return err
	}
	if !s.hasPort(uint16(port)) {
		return fmt.Errorf("node: service %q does not have the socket's port %d: correct its Port", name, port)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.leaving.Err() != nil {
		return errLeft
	}
	m.sockets[socket] = name
	m.updateServiceLocked(name)
	return nil
}

// removeSocket forgets a socket that is about to be closed.
func (m *Member) removeSocket(socket io.Closer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	service, open := m.sockets[socket]
	if !open {
		return
	}
	delete(m.sockets, socket)
	m.updateServiceLocked(service)
	if m.endsWithListeners && len(m.sockets) == 0 {
		m.leave()
	}
}

// updateServiceLocked tells the router whether a service has a socket.
func (m *Member) updateServiceLocked(service string) {
	if m.node == nil {
		return
	}
	open := false
	for _, name := range m.sockets {
		open = open || name == service
	}
	m.node.setClosed(service, !open)
}

// openSockets returns the open sockets that match.
func (m *Member) openSockets(match func(io.Closer) bool) (list []io.Closer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for socket := range m.sockets {
		if match(socket) {
			list = append(list, socket)
		}
	}
	return list
}

func (m *Member) closeSockets(match func(io.Closer) bool) {
	for _, socket := range m.openSockets(match) {
		socket.Close() // fails only if the program closes it, too
	}
}

func (m *Member) hasListeners() bool { return len(m.openSockets(isListener)) > 0 }

func isListener(socket io.Closer) bool {
	_, ok := socket.(*Listener)
	return ok
}

// A connSet knows whether accepted connections are still open. The datapath cannot tell: it also counts those
// of a program that shares the port. A wrapper could, but would hide the *net.TCPConn from the server.
type connSet struct {
	mu        sync.Mutex
	accepting int                         // calls of accept that may yet add a connection
	conns     []weak.Pointer[net.TCPConn] // weak, so that the collector still closes forgotten ones
	pruneAt   int
}

func (s *connSet) accept(ln *net.TCPListener) (net.Conn, error) {
	s.mu.Lock()
	s.accepting++
	s.mu.Unlock()
	c, err := ln.AcceptTCP()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.accepting--
	if err != nil {
		return nil, err
	}
	if len(s.conns) >= s.pruneAt {
		s.prune()
	}
	s.conns = append(s.conns, weak.Make(c))
	return c, nil
}

// prune forgets the closed connections. It runs again when their number has doubled, so that accept costs the
// same however many are open.
func (s *connSet) prune() {
	s.conns = slices.DeleteFunc(s.conns, func(p weak.Pointer[net.TCPConn]) bool { return isClosed(p.Value()) })
	s.pruneAt = 2*len(s.conns) + 64
}

// isEmpty reports whether all connections are closed, and no more are being accepted.
func (s *connSet) isEmpty() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.conns) > 0 && isClosed(s.conns[0].Value()) {
		s.conns = s.conns[1:]
	}
	return len(s.conns) == 0 && s.accepting == 0
}

// isClosed reports whether c is closed or was collected. It makes no system call.
func isClosed(c *net.TCPConn) bool {
	if c == nil {
		return true
	}
	raw, err := c.SyscallConn()
	return err != nil || raw.Control(func(uintptr) {}) != nil
}
