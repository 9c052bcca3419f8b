package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/cluster/persist"
	"github.com/carom-dpr/carom/internal/cluster/takeover"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/notices"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/once"
	"github.com/carom-dpr/carom/internal/util/panics"
	"github.com/carom-dpr/carom/internal/util/setting"
)

// A router is one run of a host's router. A [Node] starts and stops it. Its methods may be called from several goroutines.
type router struct {
	*components

	// The node replaces these before Run.
	servers   *serverSet  // the servers that Node.Serve runs
	mustReset func() bool // whether redirected connections are to be reset when this router ends

	refreshed    atomic.Pointer[time.Time] // when the pickers were last rebuilt
	lag          lag
	loggedErrors once.Filter // errors that were already logged

	// Anybody may read current and view. Only the holder of mu replaces them.
	current atomic.Pointer[setup]
	view    atomic.Pointer[view]

	// mu guards the rest. The loop holds it during a round, and so does whoever changes something between rounds.
	mu              sync.Mutex
	machine         *cluster.Machine
	pendingRequests []cluster.Request // what the machine has asked for, and the loop has not started yet
	wiring          wiring
	tableFull       bool // the NAT table is full
	noTakeover      bool // this host must not or cannot take over, as its reports say
	blocked         bool // no packets reach the router
	bridged         bool // a frontend is on a bridge, so clients on its network may be this host's guests
	ended           bool // Run is shutting down

	fillingTables fillingTables
}

// components are what a router consists of. They are set once, and each guards its own state.
type components struct {
	cfg         Config // the initial configuration, for fields that Reconfigure cannot change
	incarnation uint64 // the start time, which orders this host's restarts
	host        routerParts
	closeHost   func() error // closes host once
	engine      *dpr.Engine
	table       *reports.Table
	transport   reports.Transport
	notifier    *notices.Notifier
	channel     *rpc.Channel
	flows       *flowsync.Syncer
	monitor     *checks.Monitor
	judge       *checks.Judge
	usage       usage
	downloads   price.Downloads
	prober      *probe.Prober
	templates   *persist.Keeper
	standby     *takeover.Standby
	caller      *peerCaller
	inbox       *inbox
}

// A view is what a node knows at one moment. It is immutable, so it can be read without waiting for a round.
type view struct {
	cluster *cluster.Output
	own     *frontends.Own
	routes  map[string]route // by peer
	inUse   map[string]bool  // the peers that serve flows of this host, or lately did
	joining bool             // the node may not have heard all its peers yet
	drain   Drain

	// The rest is what the last rebuild of the pickers has found.
	exclusions    []checks.Exclusion       // which hosts get no new connections, and why
	udpDrains     []udpDrain               // the hosts that must give up the UDP flows which they have never answered
	awaited       []string                 // the hosts for which new flows would wait
	servable      []string                 // the services whose new flows this host can serve
	persistence   map[string]time.Duration // by persistent service, how long the engine keeps a client bound
	hasUsablePeer bool                     // a peer may get new connections of some service
}

// locked calls f under mu. Even a panic in f releases the lock, for which the program's calls may be waiting.
func (n *router) locked(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

// publish replaces the view with an edited copy, and tells the parts that work by themselves. The caller holds mu.
func (n *router) publish(edit func(*view)) {
	next := *n.view.Load()
	edit(&next)
	n.view.Store(&next)
	n.prober.Observe(next.cluster.Peers, next.inUse)
	n.templates.Observe(persist.State{
		Own:         next.own,
		Cluster:     next.cluster,
		Joining:     next.joining,
		Persistence: next.persistence,
		RoundTrip:   n.longestRoundTrip(),
	})
}

// newRouter returns a router that uses these devices and sockets. It starts nothing: call Run next, which
// closes the parts. If newRouter fails, it closes them itself.
func newRouter(cfg Config, host routerParts) (*router, error) {
	n, err := assembleRouter(cfg, host)
	if err != nil {
		return nil, errors.Join(err, host.close())
	}
	return n, nil
}

// assembleRouter does the work of newRouter, but leaves the host's parts open if it fails.
func assembleRouter(cfg Config, host routerParts) (*router, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	if err := host.validate(&cfg); err != nil {
		return nil, err
	}
	first := &setup{Config: cfg}
	if host.Datapath == nil {
		host.system = system{Datapath: new(datapath.EngineOnly), Network: network.NopStack{}}
	}
	c := &components{
		cfg:         cfg,
		host:        host,
		incarnation: uint64(time.Now().UnixNano()),
		standby:     takeover.New(host.Network, cfg.MoveAddr, cfg.Logger),
		inbox:       newInbox(),
	}
	n := &router{
		components: c,
		wiring:     wiring{components: c},
		servers:    new(serverSet),
		mustReset:  func() bool { return false },
	}
	n.machine = n.newMachine()
	n.current.Store(first)
	n.view.Store(&view{cluster: new(cluster.Output), own: new(frontends.Own), joining: true})
	n.engine, err = host.Datapath.NewEngine(dpr.Config{
		Services: first.endpoints(),
		Seed:     cfg.hashSeed(),
		MaxFlows: cfg.MaxFlows,
		Timeouts: cfg.Timeouts,
	})
	if err != nil {
		return nil, err
	}
	probesInUserspace := host.datapathKind == Userspace && !cfg.NoPathCheck
	n.prober = probe.New(probe.Config{
		Offloads:  host.datapathKind == BPF || probesInUserspace,
		NoProbes:  cfg.NoPathCheck,
		Mode:      cfg.ForwardingMode,
		Send:      host.Datapath.SendProbe,
		Log:       cfg.Logger,
		Completed: n.engine.Control().CompletedHandshakes,
	})
	n.closeHost = sync.OnceValue(n.host.close)
	if err := n.initParts(first); err != nil {
		return nil, errors.Join(err, n.engine.Close())
	}
	return n, nil
}

// initParts creates the parts around the engine, and gives them their first state.
func (n *router) initParts(first *setup) (err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.table = reports.NewTable(reports.TableConfig{
		Period:       n.cfg.Period,
		Live:         n.engine.Live,
		UpdateCounts: n.engine.Control().RefreshCounts,
		MaxHosts:     maxPeers,
		Verify:       n.inbox.postUnverified,
	})
	log := n.cfg.Logger
	n.usage = usage{engine: n.engine, table: n.table}
	n.monitor = checks.NewMonitor(n.host.Network, log)
	n.judge = checks.NewJudge(n.cfg.ID, n.engine, n.cfg.ForwardingMode, log)
	mux := http.NewServeMux()
	n.channel, err = rpc.New(rpc.Config{
		ID:       n.cfg.ID,
		Keys:     n.cfg.keyring,
		Listener: n.host.Listener,
		Dial:     n.dialPeer,
		Known:    n.isKnownPeer,
		Handler:  mux,
		Log:      log,
	})
	if err != nil {
		return err
	}
	n.flows = flowsync.New(n.engine, n.host.Datapath, n.host.Replies, n.channel.Call, log)
	confirmTimeout := max(joinPeriods*n.cfg.Period, probe.MaxRoundTrip*4/3) // a distant host must be able to accept the call
	n.caller = &peerCaller{table: n.table, call: n.channel.Call, timeout: confirmTimeout, log: log}
	n.templates = persist.New(n.engine, n.flows.Connections, n.channel.Call, n.cfg.TemplateFile, log)
	if err := n.host.Tunnel.SetKeys(n.cfg.Keys...); err != nil {
		return fmt.Errorf("node: %w", setting.Within("Keys", err))
	}
	own := reports.NoticesConfig{ID: n.cfg.ID, Incarnation: n.incarnation, Keys: n.cfg.keyring}
	n.notifier = notices.New(own, n.engine, n.host.Tunnel, n.host.Datapath)
	if err := n.applyFirstState(first); err != nil {
		return err
	}
	n.transport, err = n.cfg.openTransport(n.table, reportSocket{n.host.Reports, n})
	if err != nil {
		return err
	}
	n.handleCalls(mux)
	return nil
}

// applyFirstState sets up the parts before the first round. The caller holds mu.
func (n *router) applyFirstState(first *setup) error {
	n.monitor.SetServices(first.forChecks())
	n.checkAddrs(first)
	n.checkTakeovers()

	// The datapath ends whatever its first state leaves out. So the machine must first learn of the peers and the
	// takeovers that the previous router has left.
	inherited := decodeCheckpoint(n.cfg.Cluster, n.host.Datapath.InheritedCheckpoint(), n.cfg.Logger)
	n.step([]cluster.Event{inherited})

	// The engine was created with the services. The datapath does not have them yet, as if applying them had failed.
	n.wiring.applied.Services = first.endpoints()
	n.wiring.failed = true
	if err := n.wire(first); err != nil {
		return err
	}
	if err := n.attachCounters(first); err != nil {
		return err
	}
	return n.publishSelf(first)
}

// attachCounters gives the engine the datapath's connection counters of each service. Where there are none, the
// engine counts.
func (n *router) attachCounters(s *setup) error {
	for _, service := range s.Services {
		sockets := n.host.Datapath.Sockets(service.Name)
		if sockets.Live == nil {
			continue
		}
		if err := n.engine.Control().SetSocketCounts(service.Name, sockets); err != nil {
			return err
		}
	}
	return nil
}

// wire makes the engine, the datapath and the tunnel match a setup and the view. The caller holds mu.
func (n *router) wire(s *setup) error {
	v := n.view.Load()
	err := n.wiring.apply(s, v)
	// New routes are published only now, so that nobody sees them before the datapath has got them.
	if !maps.Equal(n.wiring.routes, v.routes) {
		n.publish(func(v *view) { v.routes = n.wiring.routes })
	}
	return err
}

// Run runs the router until a part fails or ctx is done; the latter is not an error. It returns when all
// goroutines have ended and all changes to the host are undone, except as Config.Pin says. Call it once.
func (n *router) Run(ctx context.Context) error {
	working, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	fail := func(err error) {
		// An error during a shutdown does not count, since the network may already be gone.
		if err != nil && ctx.Err() == nil {
			cancel(err)
		}
	}

	// takeLeave needs the packet loop and the control channel, so these two outlast ctx.
	var packetLoop, channel panics.Group
	var packetLoopErr error
	packetLoop.Go(ctx, func() {
		packetLoopErr = n.runRouter(context.WithoutCancel(ctx))
		fail(packetLoopErr)
	})
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	channel.Go(ctx, func() { fail(n.channel.Run(serving)) })

	// The transport has a group of its own: gossip is slow to leave, and the resets of takeLeave must not wait for it.
	var transport, workers panics.Group
	transport.Go(ctx, func() { fail(n.transport.Run(working)) })
	for _, run := range n.listWorkers() {
		workers.Go(ctx, func() { fail(run(working)) })
	}

	<-working.Done()
	workers.Wait()
	n.takeLeave(context.WithoutCancel(ctx))
	transport.Wait()
	stopServing()
	channel.Wait()
	n.locked(func() { n.ended = true }) // Reconfigure must not use the parts from now on.
	err := n.closeHost()                // Closing the devices ends the packet loop.
	packetLoop.Wait()

	// An abandoned packet loop may still be using the engine.
	if !errors.Is(packetLoopErr, panics.ErrAbandoned) {
		err = errors.Join(err, n.engine.Close())
	}
	cause := context.Cause(working)
	hasPartFailed := cause != context.Cause(ctx)
	if hasPartFailed {
		err = errors.Join(cause, err)
	}
	return err
}

// listWorkers returns the functions that each run in a goroutine until the router begins to end.
func (n *router) listWorkers() []func(context.Context) error {
	workers := []func(context.Context) error{
		n.followPeerNames,
		n.sampleResources,
		n.runLoop,
		n.templates.Run,
		n.monitor.Run,
		n.followHealth,
		n.prober.Run,
		n.notifier.Run,
		n.host.Datapath.Run,
	}
	return append(workers, n.host.workers...)
}
