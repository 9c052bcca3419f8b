package bpf

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A Net is what Open has set up on this host. Its methods may be called from several
// goroutines at once, on any thread.
type Net struct {
	onMove atomic.Pointer[func()] // see OnCountChange

	cfg     Config
	network *network.Host
	nl      *netlink.Handle
	tun     netlink.Link
	// unpinned is the reason why Config.Pin cannot be used, nil if it can.
	unpinned error
	beat     heart
	timeouts atomic.Pointer[dpr.Timeouts] // those of state, with defaults, for the sweep

	tableMu     sync.RWMutex // see useTable; it is taken after mu
	tableClosed bool

	mu       sync.Mutex
	state    datapath.State // as last applied
	applied  bool           // state has come from Apply; until then what an earlier process has left is in effect
	inEffect bool           // the maps are known to equal state
	notes    notes
	nics     []*nic
	datapath *programs
	flows    *flowMap
	hosts    map[uint32]slotHost // by slot in the datapath
	lastSlot uint32              // the last one assigned
	refused  map[netip.Addr]bool // addresses of peers that this host does not answer from
	full     bool                // see isFull
	attached bool                // Attach has succeeded
	closed   bool
}

var _ datapath.Datapath = (*Net)(nil)

// Open loads the datapath for the services, and makes sure that it can be attached. Call it in the
// namespace of the host, which must stay open until after Close. It changes nothing but Config.TUN, so it is harmless beside
// a running router. Call [Net.Attach] next, or [Net.Close]. An error is one line that names the cause
// and the remedy.
func Open(host *network.Host, cfg Config) (*Net, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	n := newNet(host, cfg)
	for _, step := range []func() error{n.findInterfaces, n.raiseTUN, n.loadDatapath} {
		if err := step(); err != nil {
			return nil, errors.Join(fmt.Errorf("bpf: %w", err), n.Close())
		}
	}
	return n, nil
}

// Attach puts the datapath to work. Call it once, in the network namespace of Open, and before
// [Net.Apply]. No other router may be running; see [TUNName]. If an earlier one
// was killed, Attach removes what it left, or takes it over; see Config.Pin. Its peers, flows,
// taken-over addresses and holds then stay in effect until the first Apply.
//
// After an error, Close leaves everything as it was before, except that pinned programs of an earlier
// router may have been replaced. The engine gets nothing until the first [Net.Heartbeat].
func (n *Net) Attach() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("bpf: Attach: %w", os.ErrClosed)
	}
	d := n.datapath
	if n.cfg.Pin != "" && n.unpinned == nil {
		var err error
		d.pins, err = openPins(n.nl, &n.cfg)
		n.noteUnpinned(err)
	}
	inherits := d.pins != nil && exists(filepath.Join(d.pins.dir, pinnedMaps))
	err := n.attachDatapath()
	n.attached = err == nil
	if err != nil && d.pins != nil && !inherits { // no connection needs what is pinned so far
		err = errors.Join(err, removePinned(n.nl, d.pins.dir), removeIfEmpty(n.cfg.Pin))
	}
	return wrap(err, "bpf")
}

func newNet(host *network.Host, cfg Config) *Net {
	n := &Net{
		cfg: cfg, network: host, state: datapath.State{Services: cfg.Services, Keys: cfg.Keys, Holds: cfg.Holds},
		hosts: map[uint32]slotHost{}, refused: map[netip.Addr]bool{},
	}
	n.timeouts.Store(new(dpr.Timeouts{}.WithDefaults()))
	return n
}

// Run follows the host's interfaces, addresses and routes until ctx is done, which is not
// an error. When an interface is deleted and created again with the same name, Run captures
// on it again. It updates the paths to peers, and removes the NAT entries of flows that
// are over. Call it once.
func (n *Net) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var others sync.WaitGroup
	var bellErr error
	others.Go(func() { n.sweepTable(ctx) })
	others.Go(func() {
		if bellErr = n.answerDoorbell(ctx); bellErr != nil {
			cancel()
		}
	})
	err := n.network.Watch(ctx, func() error {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.closed {
			return fmt.Errorf("bpf: Run: %w", os.ErrClosed)
		}
		return errors.Join(n.followNICs(), n.addExits(), n.syncPeers())
	})
	cancel()
	others.Wait()
	return errors.Join(err, bellErr)
}

// Heartbeat tells the datapath that the engine's router works. The router's own loop must call
// it at least every 250 ms, even when there is nothing to do. After 500 ms without a beat,
// new connections and datagrams stay with the kernel. Beat costs one store to memory, and
// does nothing after Close.
func (n *Net) Heartbeat() { n.beat.beat() }

// FailOpen makes the kernel serve new connections for 750 ms, of the services that the state calls servable. Call it
// with each beat while the router is behind. It costs one store to memory.
func (n *Net) FailOpen() { n.beat.stepAside(datapath.FailOpenDuration) }

// Apply changes what differs from the last state, and removes whatever the state does not name, even if an
// earlier process has left it. Connections of services and peers that stay are not touched, and
// open flows keep their counterparts. A peer's addresses that are also this host's own or a
// default gateway's are ignored, and logged.
func (n *Net) Apply(next datapath.State) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("bpf: Apply: %w", os.ErrClosed)
	}
	// The note comes first, so that a successor finds nothing in the maps that it does not mention.
	errs := []error{n.saveNote(next.Checkpoint)}
	differs := func(a, b any) bool { return !n.inEffect || !reflect.DeepEqual(a, b) }
	services, holds := differs(n.state.Services, next.Services), differs(n.state.Holds, next.Holds)
	keys, peers := differs(n.state.Keys, next.Keys), differs(n.state.Peers, next.Peers)
	n.inEffect = false
	var before map[datapathEndpoint]datapathService
	if services {
		before = maps.Clone(n.datapath.services)
	}
	if services || holds || !slices.Equal(n.state.Servable, next.Servable) || !maps.Equal(n.state.Shared, next.Shared) {
		n.datapath.servable, n.datapath.shared = next.Servable, next.Shared
		if err := n.setEndpoints(next.Services, next.Holds); err != nil {
			return err
		}
	}
	if !n.applied {
		n.flows.forgetAllBut(hostsOf(next.Peers)) // before other hosts get their slots
	}
	n.state, n.applied = next, true
	n.timeouts.Store(new(next.Timeouts.WithDefaults()))
	if services || keys || peers { // peers' addresses may be among the services'
		errs = append(errs, n.syncPeers())
	}
	if keys {
		errs = append(errs, n.datapath.pins.claim(&n.cfg, next.Keys))
	}
	if services && n.datapath.hasNewEndpoints(before) {
		errs = append(errs, n.recordOlderConnections())
	}
	err := errors.Join(errs...)
	n.inEffect = err == nil
	return wrap(err, "bpf: Apply")
}

// hasNewEndpoints reports whether this host has an endpoint of its own that it did not have before.
func (d *programs) hasNewEndpoints(before map[datapathEndpoint]datapathService) bool {
	for e, s := range d.services {
		if _, known := before[e]; !known && s.TakenOver == 0 {
			return true
		}
	}
	return false
}

// Unpinned returns the reason why Config.Pin cannot be used, in which case nothing outlives
// this process; nil if it can.
func (n *Net) Unpinned() error { return n.unpinned }

// NewEngine makes an engine that leaves its flows to the kernel.
func (n *Net) NewEngine(cfg dpr.Config) (*dpr.Engine, error) {
	return tracking.New[*dpr.Engine](cfg, tracking.Options{Offload: n.Offload(), QueryPeers: true})
}

// Offload returns the tracking.Offload of such an engine. It makes the kernel carry flows to the
// peers of [Net.Apply].
func (n *Net) Offload() tracking.Offload { return n.flows }

// Stats returns the datapath's counters, and the interfaces that are missing.
func (n *Net) Stats() (s datapath.Stats, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return datapath.Stats{}, fmt.Errorf("bpf: Stats: %w", os.ErrClosed)
	}
	s, err = n.datapath.stats()
	s.Full = n.isFull()
	if n.unpinned != nil {
		s.Unpinned = n.unpinned.Error()
	}
	for _, c := range n.nics {
		if c.link == nil && !c.exitOnly {
			s.Missing = append(s.Missing, c.name)
		}
	}
	return s, err
}

// Close removes all that was set up, and restores what was there before. With Config.Pin the datapath
// stays if a connection needs it, and one line in the log says so. Without, redirected connections end, and
// so do those whose client port was changed; all others go on. Close may be called more than once. Call
// it before closing the TUN, or packets on their way to the engine are lost.
func (n *Net) Close() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil
	}
	n.closed = true
	n.tableMu.Lock()
	n.tableClosed = true
	n.tableMu.Unlock()
	var errs []error
	if n.datapath != nil {
		errs = append(errs, n.stopDatapath())
	}
	if n.tun != nil && n.tun.Attrs().Flags&net.FlagUp == 0 {
		errs = append(errs, ignore(n.nl.LinkSetDown(n.tun), unix.ENODEV))
	}
	if n.nl != nil {
		n.nl.Close()
	}
	return errors.Join(errs...)
}

// findInterfaces finds the interfaces to attach to. An exit without Ethernet headers is no reason to fail.
func (n *Net) findInterfaces() (err error) {
	if n.nl, err = netlink.NewHandle(unix.NETLINK_ROUTE); err != nil {
		return fmt.Errorf("netlink: %w", err)
	}
	view, err := n.network.View(nil)
	if err != nil {
		return err
	}
	for _, c := range view.Interfaces {
		switch {
		case c.IsEgressOnly() && (c.Link == nil || requireEthernet(c.Link) != nil):
			continue
		case c.Link == nil:
			return fmt.Errorf("interface %s has just disappeared: try again", c.Name)
		}
		if err := requireEthernet(c.Link); err != nil {
			return err
		}
		n.nics = append(n.nics, &nic{name: c.Name, link: c.Link, exitOnly: c.IsEgressOnly()})
	}
	if n.tun, err = n.nl.LinkByName(n.cfg.TUN); err != nil {
		return fmt.Errorf("TUN %s: %w", n.cfg.TUN, err)
	}
	return nil
}

// tunQueue limits how many packets wait for the engine. It is more than the clients that
// begin at the same moment: a client whose packet is lost waits a second before it tries
// again.
const tunQueue = 10_000

// raiseTUN brings the TUN up. It has no addresses, and so none of the packets that come
// with them.
func (n *Net) raiseTUN() error {
	const modeNone = 1 // IN6_ADDR_GEN_MODE_NONE
	err := n.nl.LinkSetIP6AddrGenMode(n.tun, modeNone)
	if err := ignore(err, unix.EAFNOSUPPORT, unix.EOPNOTSUPP); err != nil {
		return fmt.Errorf("%s: IPv6 autoconfiguration: %w", n.cfg.TUN, err)
	}
	if err := n.nl.LinkSetTxQLen(n.tun, tunQueue); err != nil {
		return fmt.Errorf("%s: length of its queue: %w", n.cfg.TUN, err)
	}
	if n.cfg.ID != "" {
		if err := n.nl.LinkSetAlias(n.tun, DescribeRouter(n.cfg.ID)); err != nil {
			return fmt.Errorf("%s: alias: %w", n.cfg.TUN, err)
		}
	}
	if err := n.nl.LinkSetUp(n.tun); err != nil {
		return fmt.Errorf("set %s up: %w", n.cfg.TUN, err)
	}
	return nil
}

// loadDatapath loads the programs, and tests what attaching them needs.
func (n *Net) loadDatapath() (err error) {
	set := n.settings()
	if n.cfg.Pin != "" {
		n.unpinned = checkFolder(n.cfg.Pin)
	}
	if n.cfg.Pin != "" && n.unpinned == nil {
		if set.earlier, err = findOwner(&n.cfg); err != nil {
			return err
		}
	}
	if n.datapath, err = openDatapath(set); err != nil {
		return err
	}
	n.datapath.noTCX = n.cfg.noTCX
	first, last := n.cfg.NAT.Ports()
	ports := &sessions{entries: n.datapath.objects.Sessions, first: first, last: last, seconds: n.beat.seconds}
	n.flows = newFlowMap(n.datapath.flows, n.datapath.nat, ports, n.datapath.counters, n.beat.seconds)
	if err := n.beat.open(n.datapath.objects.Routers); err != nil {
		return err
	}
	if set.earlier != "" && !n.datapath.sharesNAT {
		if err := checkRoom(set.earlier, n.cfg.MaxFlows); err != nil {
			return err
		}
	}
	// The services wait for Attach, since they write to maps that a running router may share.
	if _, err := endpoints(n.state.Services); err != nil {
		return err
	}
	// This also shows whether the kernel can attach programs, and in which way.
	if err := n.datapath.attachToTUN(n.nl, n.tun); err != nil {
		return err
	}
	n.nics = slices.DeleteFunc(n.nics, func(c *nic) bool { return c.exitOnly && n.checkInterface(c.link) != nil })
	for _, c := range n.nics {
		if err := n.checkInterface(c.link); err != nil {
			return err
		}
	}
	n.noteUnpinned(n.unpinned) // only now, since it is no matter if the programs cannot be used
	return nil
}

// noteUnpinned records and logs the reason why Config.Pin cannot be used, if there is one.
func (n *Net) noteUnpinned(reason error) {
	n.unpinned = reason
	if reason != nil {
		n.cfg.Log.Warn("bpf: pin cannot be used, so redirected connections end with this process", "err", reason)
	}
}

// attachDatapath takes over what an earlier process has left, and attaches the programs.
func (n *Net) attachDatapath() error {
	for _, step := range []func() error{
		func() error { return n.setEndpoints(n.state.Services, n.state.Holds) },
		n.adopt, n.adoptNote,
		func() error { _, err := n.convertNAT(); return err },
		n.syncPeers, n.captureOnAll, n.finishNAT, n.recordOlderConnections, n.datapath.pinMaps,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func (n *Net) captureOnAll() error {
	var attached []string
	for _, c := range n.nics {
		if err := n.captureOn(c); err != nil {
			return err
		}
		attached = append(attached, attachmentName(ebpf.AttachTCXEgress, c.link.Attrs().Index))
		if !c.exitOnly {
			attached = append(attached, attachmentName(ebpf.AttachTCXIngress, c.link.Attrs().Index))
		}
	}
	return n.datapath.detachOthers(n.nl, attached)
}

// settings are the constants of the datapath's programs.
func (n *Net) settings() settings {
	s := settings{
		tun: n.tun.Attrs().Index, nic: n.nics[0].link.Attrs().Index,
		synRate: n.cfg.SYNRate, node: n.cfg.Node, nat: n.cfg.NAT, maxFlows: n.cfg.MaxFlows, edit: n.cfg.edit,
	}
	if len(n.state.Keys) > 0 {
		s.key = n.state.Keys[0].ID
	}
	return s
}

// drainTime is how long the engine has to process the packets that it got last. It is far
// more than a busy router needs to empty the TUN's queue, and too short for clients to
// notice.
const drainTime = 20 * time.Millisecond

// stopDatapath first closes the path to the engine. Then it detaches and unloads the
// programs, unless they stay pinned.
func (n *Net) stopDatapath() error {
	errs := []error{n.datapath.quiet()}
	time.Sleep(drainTime)
	if n.attached && !n.cfg.KeepPinned {
		errs = append(errs, n.leaveNoLitter())
	}
	for _, c := range n.nics {
		errs = append(errs, c.release())
	}
	n.flows.close()
	errs = append(errs, n.datapath.close())
	return errors.Join(errs...)
}

// ignore returns err, or nil if it is one of the expected errors.
func ignore(err error, expected ...error) error {
	for _, e := range expected {
		if errors.Is(err, e) {
			return nil
		}
	}
	return err
}
