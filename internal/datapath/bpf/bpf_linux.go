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
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/linux/network"
)

// A Datapath is what Open has set up on this host. Its methods may be called from several
// goroutines at once, on any thread.
type Datapath struct {
	onCountChange atomic.Pointer[func()] // see OnCountChange

	cfg     Config
	network *network.Host
	nl      *netlink.Handle
	tun     netlink.Link
	// pinErr is the reason why Config.Pin cannot be used, nil if it can.
	pinErr   error
	router   routerState
	timeouts atomic.Pointer[dpr.Timeouts] // those of state, with defaults, for the sweep

	natMu     sync.RWMutex // see withNATTable; it is taken after mu
	natClosed bool

	mu           sync.Mutex
	state        datapath.State // as last applied
	applied      bool           // state has come from Apply; until then what an earlier process has left is in effect
	inSync       bool           // the maps are known to equal state
	checkpoints  checkpoints
	nics         []*nic
	progs        *programs
	flows        *offload
	hosts        map[uint32]slotHost // by slot in the datapath
	lastSlot     uint32              // the last one assigned
	refusedAddrs map[netip.Addr]bool // addresses of peers that this host does not answer from
	full         bool                // see updateFull
	attached     bool                // Attach has succeeded
	closed       bool
}

var _ datapath.Datapath = (*Datapath)(nil)

// Open loads the datapath for the services, and makes sure that it can be attached. Call it in the
// namespace of the host, which must stay open until after Close. It changes nothing but Config.TUN, so it is harmless beside
// a running router. Call [Datapath.Attach] next, or [Datapath.Close]. An error is one line that names the cause
// and the remedy.
func Open(host *network.Host, cfg Config) (*Datapath, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	n := newDatapath(host, cfg)
	for _, step := range []func() error{n.findInterfaces, n.bringUpTUN, n.loadPrograms} {
		if err := step(); err != nil {
			return nil, errors.Join(fmt.Errorf("bpf: %w", err), n.Close())
		}
	}
	return n, nil
}

// Attach puts the datapath to work. Call it once, in the network namespace of Open, and before
// [Datapath.Apply]. No other router may be running; see [TUNName]. If an earlier one
// was killed, Attach removes what it left, or takes it over; see Config.Pin. Its peers, flows,
// taken-over addresses and holds then stay in effect until the first Apply.
//
// After an error, Close leaves everything as it was before, except that pinned programs of an earlier
// router may have been replaced. The engine gets nothing until the first [Datapath.Heartbeat].
func (n *Datapath) Attach() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("bpf: Attach: %w", os.ErrClosed)
	}
	d := n.progs
	if n.cfg.Pin != "" && n.pinErr == nil {
		var err error
		d.pins, err = openPins(n.nl, &n.cfg)
		n.setPinError(err)
	}
	inherits := d.pins != nil && exists(filepath.Join(d.pins.dir, pinnedMaps))
	err := n.attachPrograms()
	n.attached = err == nil
	if err != nil && d.pins != nil && !inherits { // no connection needs what is pinned so far
		err = errors.Join(err, removePinned(n.nl, d.pins.dir), removeIfEmpty(n.cfg.Pin))
	}
	return wrap(err, "bpf")
}

func newDatapath(host *network.Host, cfg Config) *Datapath {
	n := &Datapath{
		cfg: cfg, network: host, state: datapath.State{Services: cfg.Services, Keys: cfg.Keys, Holds: cfg.Holds},
		hosts: map[uint32]slotHost{}, refusedAddrs: map[netip.Addr]bool{},
	}
	n.timeouts.Store(new(dpr.Timeouts{}.WithDefaults()))
	return n
}

// Run follows the host's interfaces, addresses and routes until ctx is done, which is not
// an error. When an interface is deleted and created again with the same name, Run captures
// on it again. It updates the paths to peers, and removes the NAT entries of flows that
// are over. Call it once.
func (n *Datapath) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var others sync.WaitGroup
	var watchErr error
	others.Go(func() { n.runSweeper(ctx) })
	others.Go(func() {
		if watchErr = n.watchLoad(ctx); watchErr != nil {
			cancel()
		}
	})
	err := n.network.Watch(ctx, func() error {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.closed {
			return fmt.Errorf("bpf: Run: %w", os.ErrClosed)
		}
		return errors.Join(n.syncNICs(), n.addEgressNICs(), n.syncPeers())
	})
	cancel()
	others.Wait()
	return errors.Join(err, watchErr)
}

// Heartbeat tells the datapath that the engine's router works. The router's own loop must call
// it at least every 250 ms, even when there is nothing to do. After 500 ms without a beat,
// new connections and datagrams stay with the kernel. Beat costs one store to memory, and
// does nothing after Close.
func (n *Datapath) Heartbeat() { n.router.writeHeartbeat() }

// FailOpen makes the kernel serve new connections for 750 ms, of the services that the state calls servable. Call it
// with each beat while the router is behind. It costs one store to memory.
func (n *Datapath) FailOpen() { n.router.failOpen(datapath.FailOpenDuration) }

// Apply changes what differs from the last state, and removes whatever the state does not name, even if an
// earlier process has left it. Connections of services and peers that stay are not touched, and
// open flows keep their counterparts. A peer's addresses that are also this host's own or a
// default gateway's are ignored, and logged.
func (n *Datapath) Apply(next datapath.State) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("bpf: Apply: %w", os.ErrClosed)
	}
	// The note comes first, so that a successor finds nothing in the maps that it does not mention.
	errs := []error{n.saveCheckpoint(next.Checkpoint)}
	differs := func(a, b any) bool { return !n.inSync || !reflect.DeepEqual(a, b) }
	services, holds := differs(n.state.Services, next.Services), differs(n.state.Holds, next.Holds)
	keys, peers := differs(n.state.Keys, next.Keys), differs(n.state.Peers, next.Peers)
	n.inSync = false
	var before map[datapathEndpoint]datapathService
	if services {
		before = maps.Clone(n.progs.services)
	}
	if services || holds || !slices.Equal(n.state.Servable, next.Servable) || !maps.Equal(n.state.Shared, next.Shared) {
		n.progs.servable, n.progs.shared = next.Servable, next.Shared
		if err := n.setEndpoints(next.Services, next.Holds); err != nil {
			return err
		}
	}
	if !n.applied {
		n.flows.deleteFlowsExcept(hostsOf(next.Peers)) // before other hosts get their slots
	}
	n.state, n.applied = next, true
	n.timeouts.Store(new(next.Timeouts.WithDefaults()))
	if services || keys || peers { // peers' addresses may be among the services'
		errs = append(errs, n.syncPeers())
	}
	if keys {
		errs = append(errs, n.progs.pins.renameForKey(&n.cfg, next.Keys))
	}
	if services && n.progs.hasNewEndpoints(before) {
		errs = append(errs, n.importConnections())
	}
	err := errors.Join(errs...)
	n.inSync = err == nil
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

// PinError returns the reason why Config.Pin cannot be used, in which case nothing outlives
// this process; nil if it can.
func (n *Datapath) PinError() error { return n.pinErr }

// NewEngine makes an engine that leaves its flows to the kernel.
func (n *Datapath) NewEngine(cfg dpr.Config) (*dpr.Engine, error) {
	return enginectl.New(cfg, enginectl.Options{Offload: n.Offload(), QueryPeers: true})
}

// Offload returns the enginectl.Offload of such an engine. It makes the kernel carry flows to the
// peers of [Datapath.Apply].
func (n *Datapath) Offload() enginectl.Offload { return n.flows }

// Stats returns the datapath's counters, and the interfaces that are missing.
func (n *Datapath) Stats() (s datapath.Stats, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return datapath.Stats{}, fmt.Errorf("bpf: Stats: %w", os.ErrClosed)
	}
	s, err = n.progs.stats()
	s.Full = n.updateFull()
	if n.pinErr != nil {
		s.Unpinned = n.pinErr.Error()
	}
	for _, c := range n.nics {
		if c.link == nil && !c.egressOnly {
			s.Missing = append(s.Missing, c.name)
		}
	}
	return s, err
}

// Close removes all that was set up, and restores what was there before. With Config.Pin the datapath
// stays if a connection needs it, and one line in the log says so. Without, redirected connections end, and
// so do those whose client port was changed; all others go on. Close may be called more than once. Call
// it before closing the TUN, or packets on their way to the engine are lost.
func (n *Datapath) Close() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil
	}
	n.closed = true
	n.natMu.Lock()
	n.natClosed = true
	n.natMu.Unlock()
	var errs []error
	if n.progs != nil {
		errs = append(errs, n.stopPrograms())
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
func (n *Datapath) findInterfaces() (err error) {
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
		n.nics = append(n.nics, &nic{name: c.Name, link: c.Link, egressOnly: c.IsEgressOnly()})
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

// bringUpTUN brings the TUN up. It has no addresses, and so none of the packets that come
// with them.
func (n *Datapath) bringUpTUN() error {
	const modeNone = 1 // IN6_ADDR_GEN_MODE_NONE
	err := n.nl.LinkSetIP6AddrGenMode(n.tun, modeNone)
	if err := ignore(err, unix.EAFNOSUPPORT, unix.EOPNOTSUPP); err != nil {
		return fmt.Errorf("%s: IPv6 autoconfiguration: %w", n.cfg.TUN, err)
	}
	if err := n.nl.LinkSetTxQLen(n.tun, tunQueue); err != nil {
		return fmt.Errorf("%s: length of its queue: %w", n.cfg.TUN, err)
	}
	if n.cfg.ID != "" {
		if err := n.nl.LinkSetAlias(n.tun, TUNAlias(n.cfg.ID)); err != nil {
			return fmt.Errorf("%s: alias: %w", n.cfg.TUN, err)
		}
	}
	if err := n.nl.LinkSetUp(n.tun); err != nil {
		return fmt.Errorf("set %s up: %w", n.cfg.TUN, err)
	}
	return nil
}

// loadPrograms loads the programs, and tests what attaching them needs.
func (n *Datapath) loadPrograms() (err error) {
	set := n.settings()
	if n.cfg.Pin != "" {
		n.pinErr = checkPinRoot(n.cfg.Pin)
	}
	if n.cfg.Pin != "" && n.pinErr == nil {
		if set.pinDir, err = findPinDir(&n.cfg); err != nil {
			return err
		}
	}
	if n.progs, err = openPrograms(set); err != nil {
		return err
	}
	n.progs.noTCX = n.cfg.noTCX
	first, last := n.cfg.NAT.Ports()
	ports := &backendPorts{entries: n.progs.objects.BackendPorts, first: first, last: last, ticks: n.router.ticks}
	n.flows = newOffload(n.progs.flows, n.progs.nat, ports, n.progs.counters, n.router.ticks)
	if err := n.router.open(n.progs.objects.RouterState); err != nil {
		return err
	}
	if set.pinDir != "" && !n.progs.sharesNAT {
		if err := checkMaxFlows(set.pinDir, n.cfg.MaxFlows); err != nil {
			return err
		}
	}
	// The services wait for Attach, since they write to maps that a running router may share.
	if _, err := endpoints(n.state.Services); err != nil {
		return err
	}
	// This also shows whether the kernel can attach programs, and in which way.
	if err := n.progs.attachToTUN(n.nl, n.tun); err != nil {
		return err
	}
	n.nics = slices.DeleteFunc(n.nics, func(c *nic) bool { return c.egressOnly && n.checkInterface(c.link) != nil })
	for _, c := range n.nics {
		if err := n.checkInterface(c.link); err != nil {
			return err
		}
	}
	n.setPinError(n.pinErr) // only now, since it is no matter if the programs cannot be used
	return nil
}

// setPinError records and logs the reason why Config.Pin cannot be used, if there is one.
func (n *Datapath) setPinError(reason error) {
	n.pinErr = reason
	if reason != nil {
		n.cfg.Log.Warn("bpf: pin cannot be used, so redirected connections end with this process", "err", reason)
	}
}

// attachPrograms takes over what an earlier process has left, and attaches the programs.
func (n *Datapath) attachPrograms() error {
	for _, step := range []func() error{
		func() error { return n.setEndpoints(n.state.Services, n.state.Holds) },
		n.restorePinned, n.restoreCheckpoint,
		func() error { _, err := n.migrateNAT(); return err },
		n.syncPeers, n.attachToNICs, n.finishNATMigration, n.importConnections, n.progs.pinMaps,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func (n *Datapath) attachToNICs() error {
	var attached []string
	for _, c := range n.nics {
		if err := n.attachToNIC(c); err != nil {
			return err
		}
		attached = append(attached, attachmentName(ebpf.AttachTCXEgress, c.link.Attrs().Index))
		if !c.egressOnly {
			attached = append(attached, attachmentName(ebpf.AttachTCXIngress, c.link.Attrs().Index))
		}
	}
	return n.progs.detachOthers(n.nl, attached)
}

// settings are the constants of the datapath's programs.
func (n *Datapath) settings() settings {
	s := settings{
		tun: n.tun.Attrs().Index, nic: n.nics[0].link.Attrs().Index,
		synRate: n.cfg.SYNRate, node: n.cfg.Node, nat: n.cfg.NAT, maxFlows: n.cfg.MaxFlows, editSpec: n.cfg.editSpec,
	}
	if len(n.state.Keys) > 0 {
		s.keyID = n.state.Keys[0].ID
	}
	return s
}

// drainTime is how long the engine has to process the packets that it got last. It is far
// more than a busy router needs to empty the TUN's queue, and too short for clients to
// notice.
const drainTime = 20 * time.Millisecond

// stopPrograms first closes the path to the engine. Then it detaches and unloads the
// programs, unless they stay pinned.
func (n *Datapath) stopPrograms() error {
	errs := []error{n.progs.disconnectEngine()}
	time.Sleep(drainTime)
	if n.attached && !n.cfg.KeepPinned {
		errs = append(errs, n.removeUnneededState())
	}
	for _, c := range n.nics {
		errs = append(errs, c.release())
	}
	n.flows.close()
	errs = append(errs, n.progs.close())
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
