package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/loadinfo"
)

// A Host is what a node needs from the machine that it runs on. If a field is missing, New returns an
// error that names it.
type Host struct {
	Kernel
	// Device delivers the services' packets that belong to no local connection, and accepts packets for
	// this host's servers.
	Device dpr.Device
	// Replies sends packets as if they came from the host's own stack; see dpr.Router.
	Replies dpr.Writer
	// Tunnel leads to the peers.
	Tunnel Tunnel
	// Reports is the socket for load reports; nil with Config.Transport.
	Reports loadinfo.PacketConn
	// Listener accepts connections of the control channel, at Config.Addr and the TCP port TunnelPort.
	Listener net.Listener
	// Dial connects to a peer's Listener.
	Dial func(ctx context.Context, to netip.AddrPort) (net.Conn, error)
}

// A Tunnel leads to the peers. *gue.Uplink is one.
type Tunnel interface {
	dpr.Device
	// SetPeers replaces the peers.
	SetPeers([]dpr.Peer) error
	// SetKeys replaces the keys. There are none before the first call.
	SetKeys(...gue.Key) error
	// Stats returns the counters.
	Stats() gue.Stats
}

// A Kernel gives a node access to its host's packets and connections. Embed [BareKernel] and implement
// only the methods that you need. A host that serves for its peers needs at least SetPeers. The methods
// may be called concurrently.
type Kernel interface {
	// SetPeers replaces the peers. The host accepts packets for their addresses from Device, and answers
	// from those addresses. Only Offload needs the ways to the peers.
	SetPeers([]dpr.Peer) error
	// SetServices replaces the endpoints whose packets go to Device. These are this host's own
	// endpoints, including Removed ones.
	SetServices([]dpr.Service) error
	// Foreign returns the addresses that belong neither to this host nor to its gateways, in their
	// original order. Only these can belong to a peer.
	Foreign([]netip.Addr) ([]netip.Addr, error)
	// Run does the kernel's background work until ctx is done.
	Run(context.Context) error
	// Stats returns the packet capture counters.
	Stats() (hostnet.Stats, error)
	// Unpinned returns nil if Config.Pin is in effect, so that connections handed over by peers survive
	// this process. Otherwise peers reset them after 60 report periods without a new process.
	Unpinned() error
	// Close undoes the changes to the host. It is called before the other parts are closed, so that no
	// packet goes to a router that has stopped.
	Close() error

	// Sockets returns the service's connection counters. If there are none, Node.Wrap does the counting.
	Sockets(service string) dpr.Sockets
	// Listening reports whether a server listens at an address and a port. An error means that this is
	// unknown; a kernel that can never tell returns errors.ErrUnsupported.
	Listening(dpr.Proto, netip.Addr, uint16) (bool, error)
	// Lives sets lives[i] to the socket state of flows[i], which a peer has handed over.
	Lives(flows []dpr.Question, lives []dpr.Life) error
	// Served returns the connections that this host serves: those that were dialled at the given
	// addresses of peers, and all TCP connections at the given addresses of its own. It fills in their
	// Proto, Client, Dialled and State.
	Served(peers, own []netip.Addr) ([]dpr.Carried, error)
	// Abort resets this host's TCP connections that were dialled at one of the addresses, and returns
	// their number. Ten thousand may take a second. It is called when a peer is dead, before SetPeers
	// removes its addresses. Without Abort, these connections time out.
	Abort([]netip.Addr) (int, error)
	// Hold drops packets of unknown connections to the addresses, for at most the given time. The kernel
	// would otherwise reset these connections. Instead the sender retransmits, and by then the serving
	// host may be known. A duration of 0 ends the hold.
	Hold([]netip.Addr, time.Duration) error
	// Held returns and forgets the connections whose packets Hold has dropped, each as the client's
	// address and the dialled one. Without Held, clients that only read do not learn that their
	// connection is gone.
	Held([]netip.Addr) [][2]netip.AddrPort

	Link
	datapath
}

// A datapath carries flows without the router, as *hostnet.Net does. Other kernels do not need it.
type datapath interface {
	// Offload carries flows without the engine; see dpr.Config. It may be nil.
	Offload() dpr.Offload
	// SendProbe sends a packet to its Peer in the given way, as hostnet.Net.SendProbe does.
	SendProbe(p *dpr.Packet, by dpr.Way, mtu int) error
	// PathMTU returns the length of the longest packet that fits the path to an address now, in bytes. It
	// is called about twice a second for each peer.
	PathMTU(netip.Addr) (int, error)
	// SetKeys replaces the tunnel keys that Offload uses.
	SetKeys([]gue.Key) error
	// Beat is called four times a second while the router works.
	Beat()
	// SaveNote saves a number for the next node: the Drain flags.
	SaveNote(uint32)
	// Note returns the number that the previous node saved.
	Note() uint32
}

// BareKernel is a Kernel that does nothing and knows nothing. Embed it in one that does something.
type BareKernel = bareKernel

type bareKernel struct{}

// etherMTU is the MTU assumed for unknown paths, in bytes.
const etherMTU = 1500

func (bareKernel) SetPeers([]dpr.Peer) error                      { return nil }
func (bareKernel) SetServices([]dpr.Service) error                { return nil }
func (bareKernel) Foreign(all []netip.Addr) ([]netip.Addr, error) { return all, nil }
func (bareKernel) Run(context.Context) error                      { return nil }
func (bareKernel) Stats() (s hostnet.Stats, err error)            { return s, nil }
func (bareKernel) Unpinned() error                                { return errors.ErrUnsupported }
func (bareKernel) Close() error                                   { return nil }
func (bareKernel) Sockets(string) (none dpr.Sockets)              { return none }
func (bareKernel) Listening(dpr.Proto, netip.Addr, uint16) (bool, error) {
	return false, errors.ErrUnsupported
}
func (bareKernel) Lives([]dpr.Question, []dpr.Life) error          { return nil }
func (bareKernel) Served(_, _ []netip.Addr) ([]dpr.Carried, error) { return nil, nil }
func (bareKernel) Abort([]netip.Addr) (int, error)                 { return 0, nil }
func (bareKernel) Hold([]netip.Addr, time.Duration) error          { return nil }
func (bareKernel) Held([]netip.Addr) [][2]netip.AddrPort           { return nil }
func (bareKernel) Network(netip.Addr) (none netip.Prefix)          { return none }
func (bareKernel) Accept([]netip.Addr) error                       { return errors.ErrUnsupported }
func (bareKernel) Answer([]netip.Addr) error                       { return nil }
func (bareKernel) Announce([]netip.Addr) error                     { return nil }
func (bareKernel) Lost([]netip.Addr) []netip.Addr                  { return nil }
func (bareKernel) Taken(context.Context, netip.Addr) bool          { return false }
func (bareKernel) Alone(context.Context) bool                      { return true }
func (bareKernel) Offload() dpr.Offload                            { return nil }
func (bareKernel) SendProbe(*dpr.Packet, dpr.Way, int) error       { return errors.ErrUnsupported }
func (bareKernel) PathMTU(netip.Addr) (int, error)                 { return etherMTU, nil }
func (bareKernel) SetKeys([]gue.Key) error                         { return nil }
func (bareKernel) Beat()                                           {}
func (bareKernel) SaveNote(uint32)                                 {}
func (bareKernel) Note() uint32                                    { return 0 }

// validate returns an error that names what is missing.
func (h *Host) validate(cfg *Config) error {
	for _, part := range []struct {
		field   string
		missing bool
	}{
		{"Kernel", h.Kernel == nil}, {"Device", h.Device == nil}, {"Replies", h.Replies == nil}, {"Tunnel", h.Tunnel == nil},
		{"Reports", h.Reports == nil && cfg.Transport == nil}, {"Listener", h.Listener == nil}, {"Dial", h.Dial == nil},
	} {
		if part.missing {
			return fmt.Errorf("node: Host.%s is nil: give one", part.field)
		}
	}
	return cfg.canTranslate(h)
}

// close closes the parts that the host has, starting with the kernel; see Kernel.Close. Some of the
// others may already be closed.
func (h *Host) close() (err error) {
	if h.Kernel != nil {
		err = h.Kernel.Close()
	}
	for _, part := range []io.Closer{h.Device, h.Tunnel, h.Reports, h.Listener} {
		if part != nil {
			part.Close()
		}
	}
	return err
}
