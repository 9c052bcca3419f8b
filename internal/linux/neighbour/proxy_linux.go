package neighbour

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/mdlayher/ndp"
	"github.com/mdlayher/packet"
	"github.com/vishvananda/netlink"
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/routine/panics"
)

const (
	// retransTimer is the time between two solicitations or announcements for one address (RetransTimer of RFC 4861).
	retransTimer = time.Second
	// announceCount is how often an address is announced, since a frame can be lost
	// (MAX_NEIGHBOR_ADVERTISEMENT of RFC 4861).
	announceCount = 3
	// maxFrame is how much of a frame is read, in bytes. Messages that do not fit into an
	// Ethernet frame are not valid neighbour discovery (RFC 6980).
	maxFrame = 1500
)

// Config configures a Proxy.
type Config struct {
	// Interface is the name of an Ethernet interface in the current network namespace.
	Interface string
	// Log gets failures of what Run does by itself. The default is slog.Default.
	Log *slog.Logger
	// MissingAddrs returns those of some addresses that this host does not have. Run calls it without a lock, before it
	// repeats announcements. By default none is missing.
	MissingAddrs func([]netip.Addr) []netip.Addr
}

// A Proxy replies to ARP and neighbour discovery for other hosts' addresses on one link. Several goroutines may call
// its methods at once, from any network namespace.
type Proxy struct {
	cfg          Config
	ifi          *net.Interface
	arp, ndp     net.PacketConn
	repeatsAdded chan struct{} // signals that repeats is not empty
	entriesAdded chan struct{} // signals that there are new entries
	groupSocket  *ndp.Conn     // holds the memberships of multicast groups; nil without IPv6
	closed       atomic.Bool
	close        func() error

	mu           sync.Mutex
	entries      map[netip.Addr]*entry                  // the addresses that SetProxied has named
	ownerLookups map[netip.Addr]*entry                  // those that AnnounceOwners has named, until Run takes them
	unusedSince  map[netip.Addr]time.Time               // when IsAddrInUse found an address unused
	repeats      map[netip.Addr]int                     // how many more announcements each address of this host needs
	waiters      map[chan<- net.HardwareAddr]netip.Addr // the calls of resolve that wait for a reply

	kernelMu   sync.Mutex         // guards the rest; taken before mu
	nl         *netlink.Handle    // for the interface's own addresses, which may change
	groups     map[netip.Addr]int // how many entries need each multicast group
	tapped     uint16             // the protocol that ndp is bound to
	arpUsers   int                // how many callers of useARP need ARP frames
	arpEnabled bool               // the filter of arp lets frames pass
	resolving  int                // calls of Resolve that wait for neighbour discovery
}

// Open opens the sockets of a Proxy, which needs CAP_NET_RAW. It replies only while Run runs. Call either Run or
// Close.
func Open(cfg Config) (*Proxy, error) {
	s := newProxy(cfg)
	if err := s.open(); err != nil {
		return nil, fmt.Errorf("neighbour: interface %s: %w", cfg.Interface, errors.Join(err, s.Close()))
	}
	return s, nil
}

func newProxy(cfg Config) *Proxy {
	cfg.Log = cmp.Or(cfg.Log, slog.Default())
	s := &Proxy{
		cfg:          cfg,
		repeatsAdded: make(chan struct{}, 1),
		entriesAdded: make(chan struct{}, 1),
		entries:      map[netip.Addr]*entry{},
		unusedSince:  map[netip.Addr]time.Time{},
		repeats:      map[netip.Addr]int{},
		ownerLookups: map[netip.Addr]*entry{},
		waiters:      map[chan<- net.HardwareAddr]netip.Addr{},
		groups:       map[netip.Addr]int{},
	}
	s.close = sync.OnceValue(s.closeSockets)
	return s
}

// Matches reports whether an interface is still as it was when the Proxy was opened. If it is not, the Proxy would
// give the neighbours a wrong MAC address: close it, and open another.
func (s *Proxy) Matches(index int, mac net.HardwareAddr) bool {
	return index == s.ifi.Index && slices.Equal(mac, s.ifi.HardwareAddr)
}

// Index returns the index of the Proxy's interface.
func (s *Proxy) Index() int { return s.ifi.Index }

func (s *Proxy) open() (err error) {
	if s.ifi, err = net.InterfaceByName(s.cfg.Interface); err != nil {
		return err
	}
	if len(s.ifi.HardwareAddr) != 6 {
		return errors.New("it is not an Ethernet interface, so it has no neighbours")
	}
	if s.nl, err = netlink.NewHandle(unix.NETLINK_ROUTE); err != nil {
		return err
	}
	if s.arp, err = listen(s.ifi, unix.ETH_P_ARP, noFrames); err != nil {
		return err
	}
	if s.ndp, err = listen(s.ifi, unix.ETH_P_IPV6, neighbourDiscovery); err != nil {
		return err
	}
	s.groupSocket = openGroupSocket(s.ifi)
	return s.updateTap()
}

// listen opens a socket for the frames of a protocol that a program accepts. The sockets of packages arp and ndp do
// not work here. The first needs an IPv4 address. The second receives only packets for this host's own addresses, and
// so misses neighbours' checks whether a proxied address is still reachable.
func listen(ifi *net.Interface, protocol int, program []bpf.Instruction) (net.PacketConn, error) {
	filter, err := assemble(program)
	if err != nil {
		return nil, err
	}
	conn, err := packet.Listen(ifi, packet.Datagram, protocol, &packet.Config{Filter: filter})
	if errors.Is(err, unix.EAFNOSUPPORT) {
		return nil, fmt.Errorf("%w: %s", err, setting.HowToGetPacketSockets)
	}
	if err != nil {
		return nil, err
	}
	return conn, nil
}

// assemble returns the filter for the frames that a program does not drop.
func assemble(program []bpf.Instruction) ([]bpf.RawInstruction, error) {
	// On a promiscuous interface, frames for other hosts arrive, too. Replying to them would impersonate a live host.
	return bpf.Assemble(slices.Concat([]bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtType},
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.PACKET_OTHERHOST, SkipTrue: 1},
		bpf.RetConstant{Val: 0},
	}, program, []bpf.Instruction{bpf.RetConstant{Val: maxFrame}}))
}

// idleProtocol is what the socket for neighbour discovery is bound to while it is not needed. Such frames
// are rare, and its filter drops them.
const idleProtocol = unix.ETH_P_LOOP

// updateTap lets the socket for neighbour discovery see frames only while there is an IPv6 address to proxy or to
// resolve, since that slows down every packet of the interface. The caller holds kernelMu.
//
// The socket taps all protocols, and so comes before the interface's BPF programs. A socket for IPv6 would share each
// frame with the kernel's stack, which then works on a copy. That copy lacks the server's socket that a program may
// have chosen.
func (s *Proxy) updateTap() error {
	protocol := uint16(idleProtocol)
	if len(s.groups) > 0 || s.resolving > 0 {
		protocol = unix.ETH_P_ALL
	}
	if protocol == s.tapped || s.closed.Load() {
		return nil
	}
	raw, err := s.ndp.(*packet.Conn).SyscallConn()
	if err != nil {
		return err
	}
	at := &unix.SockaddrLinklayer{
		Protocol: binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, protocol)),
		Ifindex:  s.ifi.Index,
	}
	var bound error
	err = raw.Control(func(fd uintptr) {
		bound = errors.Join(unix.SetsockoptInt(int(fd), unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1), unix.Bind(int(fd), at))
	})
	if err = errors.Join(err, bound); err == nil {
		s.tapped = protocol
	}
	return err
}

// Close ends Run and stops proxying all addresses. It may be called more than once.
func (s *Proxy) Close() error { return s.close() }

func (s *Proxy) closeSockets() error {
	s.closed.Store(true)
	var errs []error
	if s.arp != nil {
		errs = append(errs, s.arp.Close())
	}
	if s.ndp != nil {
		errs = append(errs, s.ndp.Close())
	}
	s.kernelMu.Lock()
	defer s.kernelMu.Unlock()
	if s.groupSocket != nil {
		errs = append(errs, s.groupSocket.Close())
	}
	if s.nl != nil {
		s.nl.Close()
	}
	return errors.Join(errs...)
}

// Run proxies until the context is done or the Proxy is closed, which is not an error. It returns an error if the
// interface goes down or disappears; open another Proxy once it is back. The Proxy is closed when Run returns.
func (s *Proxy) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var tasks panics.Group
	var arpErr, ndpErr error
	tasks.Go(ctx, func() {
		defer cancel()
		arpErr = s.readFrames(s.arp, s.handleARP)
	})
	tasks.Go(ctx, func() {
		defer cancel()
		ndpErr = s.readFrames(s.ndp, s.handleNDP)
	})
	s.runEntries(ctx)
	err := s.Close()
	tasks.Wait()
	return cmp.Or(arpErr, ndpErr, err) // an error of one socket ends the other, too
}

// runEntries sends solicitations and announcements until the context is done.
func (s *Proxy) runEntries(ctx context.Context) {
	var tasks panics.Group
	defer tasks.Wait()
	tasks.Go(ctx, func() { s.repeatAnnouncements(ctx) })
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.entriesAdded:
		}
		for a, e := range s.takeNewEntries() {
			tasks.Go(ctx, func() { s.runEntry(ctx, a, e) })
		}
	}
}

// readFrames passes all frames of a socket to handle, until the socket is closed.
func (s *Proxy) readFrames(conn net.PacketConn, handle func(frame []byte, from net.HardwareAddr)) error {
	b := make([]byte, maxFrame)
	for {
		n, from, err := conn.ReadFrom(b)
		switch {
		case s.closed.Load():
			return nil
		case err != nil:
			return fmt.Errorf("neighbour: interface %s: %w", s.cfg.Interface, err)
		}
		handle(b[:n], from.(*packet.Addr).HardwareAddr)
	}
}

// Announce sends gratuitous ARP or unsolicited neighbour advertisements, now and twice more within the next seconds.
// Use it for the host's own addresses when it comes back after a standby has proxied them. An address that SetProxied
// has named is announced a little later, and only if no other machine turns out to have it.
//
// Limit: some Wi-Fi chips pass on only the ARP requests for the interface's own addresses. An announcement still attracts
// the clients, but once their ARP entries expire, nobody answers for a proxied address.
func (s *Proxy) Announce(addrs []netip.Addr) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var errs []error
	for _, a := range addrs {
		if e := s.entries[a]; e != nil {
			e.unsent = announceCount
			cadence.Signal(e.wake)
			continue
		}
		err := validateAddr(a)
		if err == nil {
			s.repeats[a] = announceCount - 1
			err = s.announce(a, s.ifi.HardwareAddr)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("neighbour: interface %s: announce %v: %w", s.cfg.Interface, a, err))
		}
	}
	cadence.Signal(s.repeatsAdded)
	return errors.Join(errs...)
}

func (s *Proxy) announce(a netip.Addr, at net.HardwareAddr) error {
	if a.Is4() {
		return s.announceARP(a, at)
	}
	return s.announceNDP(a, at)
}

// repeatAnnouncements repeats announcements until the context is done.
func (s *Proxy) repeatAnnouncements(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.repeatsAdded:
		}
		for more := true; more && cadence.Sleep(ctx, retransTimer); {
			more = s.announceAgain(s.listLost())
		}
	}
}

// listLost returns the addresses whose announcements are to be repeated, but which this host has lost. Such an address
// may have moved to another machine, as with VRRP, and a repeat would take that machine's clients away.
func (s *Proxy) listLost() []netip.Addr {
	if s.cfg.MissingAddrs == nil {
		return nil
	}
	s.mu.Lock()
	addrs := slices.Collect(maps.Keys(s.repeats))
	s.mu.Unlock()
	return s.cfg.MissingAddrs(addrs)
}

// announceAgain makes the announcements that are due, except for lost addresses, and reports whether any are left.
func (s *Proxy) announceAgain(lost []netip.Addr) (more bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for a := range s.repeats {
		if !slices.Contains(lost, a) {
			_ = s.announce(a, s.ifi.HardwareAddr) // if the link is broken, Run ends
		}
		s.repeats[a]--
		if s.repeats[a] == 0 {
			delete(s.repeats, a)
		}
	}
	return len(s.repeats) > 0
}

// validateAddr returns an error for addresses that no single host can have.
func validateAddr(a netip.Addr) error {
	isUnicast := a.IsGlobalUnicast() || a.IsLinkLocalUnicast()
	if a.Is4In6() || a.Zone() != "" || !isUnicast {
		return errors.New("it must be a unicast address, without a zone")
	}
	return nil
}
