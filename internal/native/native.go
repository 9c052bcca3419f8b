// Package native describes what a node gets from an operating system that node.Open supports,
// beyond node.Kernel. Each interface is optional: a node uses it if its Kernel implements it, and
// None otherwise. Only Linux and test doubles implement them. All methods may be called
// concurrently.
package native

import (
	"context"
	"errors"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// Sockets gives access to the host's sockets.
type Sockets interface {
	// Sockets returns the service's connection counters. If there are none, Node.Wrap does the counting.
	Sockets(service string) tracking.Sockets
	// Listening reports whether a server listens at an address and a port. An error means that this is
	// unknown; a kernel that can never tell returns errors.ErrUnsupported.
	Listening(dpr.Proto, netip.Addr, uint16) (bool, error)
	// Lives sets lives[i] to the socket state of flows[i], which a peer has handed over.
	Lives(flows []tracking.Question, lives []tracking.Life) error
	// Served returns the flows that this host serves, at the given addresses of peers and of its own. It
	// fills in their Proto, Client, Dialled and State, and what else it knows.
	Served(peers, own []netip.Addr) ([]tracking.Carried, error)
	// Abort resets this host's TCP connections that were dialled at one of the addresses, and returns
	// their number. Ten thousand may take a second. It is called when a peer is dead, before SetPeers
	// removes its addresses. Without Abort, these connections time out.
	Abort([]netip.Addr) (int, error)
}

// A Link is what a host needs to take over the addresses of others.
type Link interface {
	// Foreign returns the addresses that belong neither to this host nor to its default gateways, in their
	// original order. Only these can belong to a peer.
	Foreign([]netip.Addr) ([]netip.Addr, error)
	// Network returns this host's network that contains an address, or the zero Prefix. A host without
	// networks takes over nothing. It serves for a peer only at the peer's node address, or as
	// Config.AliasPrefixes allows.
	Network(netip.Addr) netip.Prefix
	// Accept sets the addresses of peers whose packets this host treats as its own, for each service.
	Accept(map[loadinfo.ServiceID][]netip.Addr) error
	// Answer sets the accepted addresses for which this host answers ARP and neighbour discovery. It
	// tells the neighbours who has those that it gives up.
	Answer([]netip.Addr) error
	// Lost returns those of the addresses that this host's kernel does not accept.
	Lost([]netip.Addr) []netip.Addr
	// Announce tells the neighbours that addresses are here: this host's own, or accepted ones.
	Announce([]netip.Addr) error
	// Taken reports whether any neighbour answers at an address.
	Taken(context.Context, netip.Addr) bool
	// Alone reports whether nobody answers this host, not even its gateway.
	Alone(context.Context) bool
	// Hold drops packets of unknown connections to the addresses, for at most the given time. The kernel
	// would otherwise reset these connections. Instead the sender retransmits, and by then the serving
	// host may be known. A duration of 0 ends the hold.
	Hold([]netip.Addr, time.Duration) error
	// Held returns and forgets the connections whose packets Hold has dropped, each as the client's
	// address and the dialled one. Without Held, clients that only read do not learn that their
	// connection is gone.
	Held([]netip.Addr) [][2]netip.AddrPort
}

// A Datapath carries flows without the router.
type Datapath interface {
	// Stats returns the packet capture counters.
	Stats() (hostnet.Stats, error)
	// SendProbe sends a packet to its Peer in the given way, as hostnet.Net.SendProbe does.
	SendProbe(p *dpr.Packet, by dpr.Way, mtu int) error
	// PathMTU returns the length of the longest packet that fits the path to an address now, in bytes. It
	// is called about twice a second for each peer.
	PathMTU(netip.Addr) (int, error)
	// SetKeys replaces the tunnel's keys.
	SetKeys([]gue.Key) error
	// Beat is called four times a second while the router works.
	Beat()
	// SetTimeouts sets how long the flows that this host serves may be idle.
	SetTimeouts(dpr.Timeouts)
	// TableFull reports whether peers should redirect no more flows to this host.
	TableFull() bool
}

// None implements all these interfaces and node.Kernel. It does nothing and knows nothing. Test
// doubles embed it.
type None = none

type none struct{}

func (none) SetPeers([]dpr.Peer) error                      { return nil }
func (none) SetServices([]dpr.Service) error                { return nil }
func (none) Foreign(all []netip.Addr) ([]netip.Addr, error) { return all, nil }
func (none) Stats() (s hostnet.Stats, err error)            { return s, nil }
func (none) Close() error                                   { return nil }
func (none) Sockets(string) (s tracking.Sockets)            { return s }
func (none) Listening(dpr.Proto, netip.Addr, uint16) (bool, error) {
	return false, errors.ErrUnsupported
}
func (none) Lives([]tracking.Question, []tracking.Life) error     { return nil }
func (none) Served(_, _ []netip.Addr) ([]tracking.Carried, error) { return nil, nil }
func (none) Abort([]netip.Addr) (int, error)                      { return 0, nil }
func (none) Hold([]netip.Addr, time.Duration) error               { return nil }
func (none) Held([]netip.Addr) [][2]netip.AddrPort                { return nil }
func (none) Network(netip.Addr) (s netip.Prefix)                  { return s }
func (none) Accept(map[loadinfo.ServiceID][]netip.Addr) error     { return errors.ErrUnsupported }
func (none) Answer([]netip.Addr) error                            { return nil }
func (none) Announce([]netip.Addr) error                          { return nil }
func (none) Lost([]netip.Addr) []netip.Addr                       { return nil }
func (none) Taken(context.Context, netip.Addr) bool               { return false }
func (none) Alone(context.Context) bool                           { return true }
func (none) SendProbe(*dpr.Packet, dpr.Way, int) error            { return errors.ErrUnsupported }
func (none) PathMTU(netip.Addr) (int, error)                      { return 0, errors.ErrUnsupported }
func (none) SetKeys([]gue.Key) error                              { return nil }
func (none) Beat()                                                {}
func (none) SetTimeouts(dpr.Timeouts)                             {}
func (none) TableFull() bool                                      { return false }
