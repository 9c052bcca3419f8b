package nodetest

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/inmem"
)

// A LAN is an Ethernet in memory, for the tests of programs that run a [dpr.Router] of their own. Its hosts have the
// stacks of a [Cluster]'s hosts, but no nodes. Only [NewLAN] makes one. Its methods, and those of its hosts, may be called
// from several goroutines.
//
// loadinfo.Join still opens real sockets, so a test that calls it cannot use the simulated clock of testing/synctest.
type LAN struct {
	mu      sync.Mutex
	network *inmem.Cluster // nil after Close
	hosts   map[netip.Addr]*Host
}

// NewLAN returns a network without hosts. It must be closed.
func NewLAN() *LAN {
	return &LAN{network: inmem.New(inmem.PerfectLink), hosts: make(map[netip.Addr]*Host)}
}

// AddHost adds a server's host or a client. It reaches all others, whatever their networks. AddHost fails if the
// address is invalid or taken, and after Close.
func (l *LAN) AddHost(addr netip.Addr) (*Host, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.network == nil {
		return nil, fmt.Errorf("nodetest: the LAN is closed: %w", net.ErrClosed)
	}
	addr = addr.Unmap()
	stack, err := l.network.AddHost(addr.String(), netip.PrefixFrom(addr, addr.BitLen()), nil)
	if err != nil {
		return nil, fmt.Errorf("nodetest: %w", err)
	}
	l.hosts[addr] = &Host{lan: l, stack: stack}
	return l.hosts[addr], nil
}

// find returns the host that has one of the addresses, or nil.
func (l *LAN) find(addrs []netip.Addr) *Host {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range addrs {
		if h := l.hosts[a.Unmap()]; h != nil {
			return h
		}
	}
	return nil
}

// Close closes the hosts' listeners, connections and devices, which ends their routers. Further calls do nothing.
func (l *LAN) Close() error {
	l.mu.Lock()
	network := l.network
	l.network = nil
	l.mu.Unlock() // Routers go on looking for their peers until they end.
	if network == nil {
		return nil
	}
	return network.Close()
}

// A Host is a machine with one address in a [LAN]. Only [LAN.AddHost] makes one.
type Host struct {
	lan   *LAN
	stack *inmem.Host
}

// Devices returns the Stack and the Network of a [dpr.Router], in place of those of the packages capture and raw. The
// packets at the services' ports go to that Stack until it is closed, and then straight to the host's servers again. A
// further call, as for a router's restart, closes the earlier Stack.
//
// The Network finds each peer by its frontends, so these must include the address of the peer's Host.
func (h *Host) Devices(services []dpr.Service) (stack dpr.Device, network dpr.Writer) {
	stack = h.stack.ReopenTUN()
	h.stack.Capture(slices.Clone(services))
	link := &link{from: h}
	link.peers.Store(new(map[dpr.PeerID]*Host))
	return stack, link
}

// Listen opens a TCP port for a server, as [net.Listen] would on the host.
func (h *Host) Listen(port uint16) (net.Listener, error) { return h.stack.ListenTCP(port) }

// Dial connects from the host, as [net.Dialer.DialContext] does, so it fits http.Transport. The address is numeric, such
// as "192.0.2.1:80".
func (h *Host) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return h.stack.DialContext(cmp.Or(ctx, context.Background()), network, address)
}

// A link is a router's Network, and a [dpr.Link].
type link struct {
	from  *Host
	peers atomic.Pointer[map[dpr.PeerID]*Host] // nil for a peer that is not in the LAN
}

func (l *link) SetPeers(peers []dpr.Peer) error {
	hosts := make(map[dpr.PeerID]*Host)
	for _, p := range peers {
		hosts[p.ID] = l.from.lan.find(p.Addrs)
	}
	l.peers.Store(&hosts)
	return nil
}

func (l *link) LinkMTU(peer dpr.PeerID) int {
	if (*l.peers.Load())[peer] == nil {
		return 0
	}
	return inmem.PerfectLink.MTU
}

func (l *link) Write(pkts []dpr.Packet) (sent int, err error) {
	for i := range pkts {
		if pkts[i].Verdict != dpr.ToPeer {
			n, err := l.from.stack.Sender().Write(pkts[i : i+1])
			if err != nil {
				return sent, err
			}
			sent += n
		} else if peer := (*l.peers.Load())[pkts[i].Peer]; peer != nil {
			peer.stack.Receive(&pkts[i]) // The wire would return it, since its destination is still the dialled address.
			sent++
		}
	}
	return sent, nil
}
