package netstack

import (
	"iter"
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"github.com/carom-dpr/carom/dpr"
)

// Connected reports whether the stack has a socket for a TCP connection, in a state
// other than LISTEN and TIME_WAIT.
func (h *Host) Connected(local, remote netip.AddrPort) bool {
	state, exists := h.stateOf(local, remote)
	return exists && state != tcp.StateListen && state != tcp.StateTimeWait
}

func (h *Host) stateOf(local, remote netip.AddrPort) (_ tcp.EndpointState, exists bool) {
	id := stack.TransportEndpointID{Local: bare(local), Remote: bare(remote)}
	ep, ok := h.stack.FindTransportEndpoint(protocolOf(local.Addr().Unmap()), header.TCPProtocolNumber, id, wireNIC).(tcpip.Endpoint)
	if !ok {
		return 0, false
	}
	return tcp.EndpointState(ep.State()), true
}

// Listens reports whether a socket waits for the clients of an address and port.
func (h *Host) Listens(proto dpr.Proto, at netip.AddrPort) bool {
	id := stack.TransportEndpointID{Local: bare(at)}
	return h.stack.FindTransportEndpoint(protocolOf(at.Addr().Unmap()), tcpip.TransportProtocolNumber(proto), id, wireNIC) != nil
}

// Abort aborts the wanted TCP connections: the other ends get a reset, and the sockets an
// error. It returns the number of connections.
func (h *Host) Abort(wanted func(local, remote netip.AddrPort) bool) (n int) {
	for ep := range h.endpoints {
		if wanted(endsOf(ep)) {
			ep.Abort()
			n++
		}
	}
	return n
}

// Connections iterates over the local and remote ends of the TCP connections, except those in
// TIME_WAIT.
func (h *Host) Connections() iter.Seq2[netip.AddrPort, netip.AddrPort] {
	return func(yield func(local, remote netip.AddrPort) bool) {
		h.endpoints(func(ep *tcp.Endpoint) bool { return yield(endsOf(ep)) })
	}
}

// endpoints yields the sockets of those connections.
func (h *Host) endpoints(yield func(*tcp.Endpoint) bool) {
	for _, e := range h.stack.RegisteredEndpoints() {
		ep, ok := e.(*tcp.Endpoint)
		if !ok || tcp.EndpointState(ep.State()) == tcp.StateTimeWait {
			continue
		}
		if _, remote := endsOf(ep); remote.Port() != 0 && !yield(ep) {
			return
		}
	}
}

func endsOf(ep *tcp.Endpoint) (local, remote netip.AddrPort) {
	id := ep.Info().(*stack.TransportEndpointInfo).ID
	return id.Local, id.Remote
}
