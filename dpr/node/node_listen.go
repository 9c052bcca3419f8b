package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// A listener accepts a service's connections that this host serves, whichever their entry host is.
type listener struct {
	net.Listener
	node    *Node
	service string
}

// Accept waits for the next connection, which is a [*net.TCPConn].
func (l *listener) Accept() (net.Conn, error) {
	return l.node.servers.accepted.accept(l.Listener, l.service)
}

// Close stops listening, and returns at once. Accepted connections go on. If l was the service's last
// listener, new connections go to the peers from now on.
func (l *listener) Close() error {
	l.node.removeSocket(l)
	return l.Listener.Close()
}

// Listen listens on all ports of a TCP service, at all addresses of this host. It fails where [net.Listen] would, such
// as on port 80 without privileges. The listener's Addr is that of Service.Port, and its connections are
// [*net.TCPConn]s. Closing a service's last listener sends new connections to the peers.
func (n *Node) Listen(service string) (net.Listener, error) {
	s, err := n.findService(service, dpr.TCP)
	if err != nil {
		return nil, err
	}
	var sockets []net.Listener
	for _, r := range s.Ports() {
		for port := int(r.First); port <= int(r.Last); port++ {
			ln, err := n.machine.Listen(uint16(port))
			if err != nil {
				closeAll(sockets)
				return nil, fmt.Errorf("node: service %q: %w", service, err)
			}
			sockets = append(sockets, ln)
		}
	}
	l := &listener{Listener: mergeListeners(sockets), node: n, service: service}
	if err := n.addSocket(l, service); err != nil {
		l.Close()
		return nil, err
	}
	return l, nil
}

// ListenPacket is Listen for a UDP service. The result is a [*net.UDPConn]. Closing a service's last one moves its
// flows to the peers; the node notices that within a few hundredths of a second.
//
// A reply must leave from the port that its client has dialled, so a service with several ports needs a socket for
// each. ListenPacket fails for such a service: pass your own sockets to [Node.AdoptPacket]. The host then counts as
// serving all of the ports while one socket is open, so open and close them together.
func (n *Node) ListenPacket(service string) (net.PacketConn, error) {
	s, err := n.findService(service, dpr.UDP)
	if err != nil {
		return nil, err
	}
	if len(s.MorePorts) > 0 {
		return nil, fmt.Errorf("node: service %q has several ports: open a socket for each, and pass it to AdoptPacket", service)
	}
	conn, err := n.machine.ListenPacket(s.Port)
	if err != nil {
		return nil, fmt.Errorf("node: service %q: %w", service, err)
	}
	if err := n.addSocket(conn, service); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// Adopt is Listen for a [*net.TCPListener] that the caller made or inherited, on a port of the service. Accept
// from the result, and close only that. After an error ln is still the caller's.
//
// A shared socket must stay non-blocking, or closing its listeners hangs. Note that os/exec makes the result
// of TCPListener.File blocking, for all processes that have the socket.
func (n *Node) Adopt(service string, ln net.Listener) (net.Listener, error) {
	tcp, _ := ln.(*net.TCPListener)
	if _, err := tcp.SyscallConn(); err != nil {
		return nil, fmt.Errorf("node: service %q: the listener is nil or wrapped (%T): adopt the *net.TCPListener, and wrap the result", service, ln)
	}
	l := &listener{Listener: tcp, node: n, service: service}
	if err := n.adoptSocket(l, service, dpr.TCP, tcp.Addr().(*net.TCPAddr).Port); err != nil {
		return nil, err
	}
	return l, nil
}

// AdoptPacket is Adopt for a [*net.UDPConn]. The result is conn itself.
func (n *Node) AdoptPacket(service string, conn net.PacketConn) (net.PacketConn, error) {
	udp, _ := conn.(*net.UDPConn)
	if udp == nil || udp.LocalAddr() == nil {
		return nil, fmt.Errorf("node: service %q: the connection is nil or wrapped (%T): adopt the *net.UDPConn, and wrap the result", service, conn)
	}
	if err := n.adoptSocket(udp, service, dpr.UDP, udp.LocalAddr().(*net.UDPAddr).Port); err != nil {
		return nil, err
	}
	return udp, nil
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
		return nil, fmt.Errorf("node: service %q is %v: use Listen or Adopt for TCP, and ListenPacket or AdoptPacket for UDP", name, s.Proto)
	}
	return s, nil
}

// adoptSocket is addSocket for a socket that may not fit the service.
func (n *Node) adoptSocket(socket io.Closer, name string, proto dpr.Proto, port int) error {
	s, err := n.findService(name, proto)
	if err != nil {
		return err
	}
	if s.Port != 0 && !s.hasPort(uint16(port)) {
		return fmt.Errorf("node: service %q does not have the socket's port %d: correct its Port", name, port)
	}
	return n.addSocket(socket, name)
}

// addSocket records an open socket of a service.
func (n *Node) addSocket(socket io.Closer, name string) error {
	n.removeClosedPacketConns() // Nothing polls them while the host serves alone.
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leaving.Err() != nil {
		return errLeft
	}
	if !slices.Contains(n.sockets.services(), name) {
		// The service counts as closed for a moment. That discards a health check that has found no server yet.
		n.updateServiceLocked(name)
	}
	n.sockets.add(socket, name)
	n.updateServiceLocked(name)
	return nil
}

// pollPacketConns notices that the program closes a packet connection, until ctx is done. A wrapper would need no
// polling, but would hide the *net.UDPConn, without which some servers reply from the wrong address.
func (n *Node) pollPacketConns(ctx context.Context) {
	select {
	case <-n.sockets.hadPacketConn.Done():
	case <-ctx.Done():
	}
	for cadence.Sleep(ctx, pollInterval) {
		n.removeClosedPacketConns()
	}
}

func (n *Node) removeClosedPacketConns() {
	for _, socket := range n.sockets.matching(isClosedPacketConn) {
		n.removeSocket(socket)
	}
}

// removeSocket forgets a socket that is closed, or is about to be.
func (n *Node) removeSocket(socket io.Closer) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if service, wasOpen := n.sockets.remove(socket); wasOpen {
		n.updateServiceLocked(service)
	}
}

// updateServiceLocked tells the router whether a service has a socket.
func (n *Node) updateServiceLocked(service string) {
	if n.router == nil {
		return
	}
	isClosed := len(n.sockets.of(service)) == 0
	n.router.setClosed(service, isClosed)
}

func (n *Node) closeSockets(match func(io.Closer) bool) {
	for _, socket := range n.sockets.matching(match) {
		n.closeSocket(socket)
	}
	n.sockets.stopListening()
}

func (n *Node) closeSocket(socket io.Closer) {
	n.removeSocket(socket)
	socket.Close() // fails only if the program has closed it, too
}

// A mergedListener accepts from several listeners. Its address is that of the first.
type mergedListener struct {
	net.Listener
	results chan acceptResult
	closed  chan struct{}
	close   func() error
}

type acceptResult struct {
	conn net.Conn
	err  error
}

// mergeListeners returns one listener for all, which owns them.
func mergeListeners(all []net.Listener) net.Listener {
	if len(all) == 1 {
		return all[0]
	}
	m := &mergedListener{Listener: all[0], results: make(chan acceptResult), closed: make(chan struct{})}
	m.close = sync.OnceValue(func() error {
		close(m.closed)
		return closeAll(all)
	})
	for _, ln := range all {
		go m.acceptFrom(ln)
	}
	return m
}

// acceptFrom passes on errors, too, so that the server decides how long to pause after one.
func (m *mergedListener) acceptFrom(ln net.Listener) {
	for {
		conn, err := ln.Accept()
		select {
		case m.results <- acceptResult{conn, err}:
		case <-m.closed:
			if err == nil {
				conn.Close() // A closed listener also ends the connections in the kernel's queue.
			}
			return
		}
	}
}

func (m *mergedListener) Accept() (net.Conn, error) {
	select {
	case r := <-m.results:
		return r.conn, r.err
	case <-m.closed:
		return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: m.Addr(), Err: net.ErrClosed}
	}
}

func (m *mergedListener) Close() error { return m.close() }

func closeAll(listeners []net.Listener) (err error) {
	for _, ln := range listeners {
		err = errors.Join(err, ln.Close())
	}
	return err
}
