package node

import (
	"fmt"
	"io"
	"net"
	"slices"

	"github.com/carom-dpr/carom/dpr"
)

// A listener accepts a service's connections that this host serves, whichever their entry host is.
type listener struct {
	net.Listener
	node *Node
}

// Accept waits for the next connection, which is a [*net.TCPConn].
func (l *listener) Accept() (net.Conn, error) { return l.node.accepted.accept(l.Listener) }

// Close stops listening, and returns at once. Accepted connections go on. If l was the service's last
// listener, new connections go to the peers from now on.
func (l *listener) Close() error {
	l.node.removeSocket(l)
	return l.Listener.Close()
}

// A packetConn has all methods of a *net.UDPConn, since QUIC libraries look for them.
type packetConn struct {
	*net.UDPConn
	node *Node
}

func (c *packetConn) Close() error {
	c.node.removeSocket(c)
	return c.UDPConn.Close()
}

// Listen listens on the port of one of the TCP services, at all addresses of this host.
func (n *Node) Listen(service string) (net.Listener, error) {
	addr, err := n.listenAddr(service, dpr.TCP)
	if err != nil {
		return nil, err
	}
	ln, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("node: service %q: %w", service, err)
	}
	l, err := n.Adopt(service, ln)
	if err != nil {
		ln.Close()
	}
	return l, err
}

// ListenPacket is Listen for a UDP service. The result has the methods of a [*net.UDPConn]. Closing a
// service's last one moves its flows to the peers.
func (n *Node) ListenPacket(service string) (net.PacketConn, error) {
	addr, err := n.listenAddr(service, dpr.UDP)
	if err != nil {
		return nil, err
	}
	conn, err := net.ListenPacket("udp", addr)
	if err != nil {
		return nil, fmt.Errorf("node: service %q: %w", service, err)
	}
	c, err := n.AdoptPacket(service, conn)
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
func (n *Node) Adopt(service string, ln net.Listener) (net.Listener, error) {
	tcp, ok := ln.(*net.TCPListener)
	if !ok {
		return nil, fmt.Errorf("node: service %q: the listener is a %T: adopt the *net.TCPListener, and wrap the result", service, ln)
	}
	l := &listener{Listener: tcp, node: n}
	if err := n.addSocket(l, service, dpr.TCP, tcp.Addr().(*net.TCPAddr).Port); err != nil {
		return nil, err
	}
	return l, nil
}

// AdoptPacket is Adopt for a [*net.UDPConn].
func (n *Node) AdoptPacket(service string, conn net.PacketConn) (net.PacketConn, error) {
	udp, ok := conn.(*net.UDPConn)
	if !ok {
		return nil, fmt.Errorf("node: service %q: the connection is a %T: adopt the *net.UDPConn, and wrap the result", service, conn)
	}
	c := &packetConn{UDPConn: udp, node: n}
	if err := n.addSocket(c, service, dpr.UDP, udp.LocalAddr().(*net.UDPAddr).Port); err != nil {
		return nil, err
	}
	return c, nil
}

// findService returns the service with the name, which must have the protocol.
func (n *Node) findService(name string, proto dpr.Proto) (*Service, error) {
	cfg := n.cfg.Load()
	i := slices.IndexFunc(cfg.Services, func(s Service) bool { return s.Name == name })
	if i < 0 {
		return nil, fmt.Errorf("node: service %q is not among the services: give the name of one", name)
	}
	s := &cfg.Services[i]
	if s.Proto != proto {
		return nil, fmt.Errorf("node: service %q is %v: use Node.Listen or Adopt for TCP, and ListenPacket or AdoptPacket for UDP", name, s.Proto)
	}
	return s, nil
}

// listenAddr returns the address at which to listen for a service.
func (n *Node) listenAddr(name string, proto dpr.Proto) (string, error) {
	s, err := n.findService(name, proto)
	if err != nil {
		return "", err
	}
	if s.PortEnd > s.Port || len(s.MorePorts) > 0 {
		return "", fmt.Errorf("node: service %q has several ports: open a socket for each, and pass it to Node.Adopt or AdoptPacket", name)
	}
	return fmt.Sprintf(":%d", s.Port), nil
}

// addSocket records an open socket of a service.
func (n *Node) addSocket(socket io.Closer, name string, proto dpr.Proto, port int) error {
	s, err := n.findService(name, proto)
	if err != nil {
		return err
	}
	if !s.hasPort(uint16(port)) {
		return fmt.Errorf("node: service %q does not have the socket's port %d: correct its Port", name, port)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leaving.Err() != nil {
		return errLeft
	}
	n.sockets[socket], n.listened[name] = name, true
	n.updateServiceLocked(name)
	return nil
}

// removeSocket forgets a socket that is about to be closed.
func (n *Node) removeSocket(socket io.Closer) {
	n.mu.Lock()
	defer n.mu.Unlock()
	service, open := n.sockets[socket]
	if !open {
		return
	}
	delete(n.sockets, socket)
	n.updateServiceLocked(service)
}

// updateServiceLocked tells the router whether a service has a socket.
func (n *Node) updateServiceLocked(service string) {
	if n.router == nil {
		return
	}
	open := false
	for _, name := range n.sockets {
		open = open || name == service
	}
	n.router.setClosed(service, !open)
}

// openSockets returns the open sockets that match.
func (n *Node) openSockets(match func(io.Closer) bool) (list []io.Closer) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for socket := range n.sockets {
		if match(socket) {
			list = append(list, socket)
		}
	}
	return list
}

func (n *Node) closeSockets(match func(io.Closer) bool) {
	for _, socket := range n.openSockets(match) {
		socket.Close() // fails only if the program closes it, too
	}
}

func (n *Node) hasListeners() bool { return len(n.openSockets(isListener)) > 0 }

func isListener(socket io.Closer) bool {
	_, ok := socket.(*listener)
	return ok
}
