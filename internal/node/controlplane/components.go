package controlplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/cluster/persist"
	"github.com/carom-dpr/carom/internal/cluster/takeover"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/flow"
	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/notices"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/controlplane/userfunc"
	"github.com/carom-dpr/carom/internal/node/dialer"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/callback"
	"github.com/carom-dpr/carom/internal/rpc"
)

// An Owner has what a router shares with its node, and what outlasts it.
type Owner struct {
	// Inspector answers the peers' inspectors, and records the choices of the policies. It may be nil.
	Inspector *inspect.Inspector
	// ProgramCalls tracks the calls into the embedding program.
	ProgramCalls *callback.Watch
	// Drains has the latest drains.
	Drains latest[status.Drains]
	// PeerNames has the addresses of the names in Peers.
	PeerNames *resolve.Cache
	// Dialer has the program's own connections to the cluster. It may be nil.
	Dialer *dialer.Dialer
}

// components are what a Run starts and the loop sets up. They are set once, and each guards its own state. Only these
// two have them all: any other type has fields for the ones that it uses.
type components struct {
	firstSpec   *spec.Spec // for the fields that Reconfigure cannot change
	owner       Owner
	state       latest[loopState] // what the loop has published
	incarnation uint64            // the start time, which orders this host's restarts
	parts       platform.Parts
	engine      *dpr.Engine
	table       *reports.Table
	transport   reports.Transport
	notifier    *notices.Notifier
	channel     *rpc.Channel
	flows       *flowsync.Syncer
	monitor     *checks.Monitor
	prober      *probe.Prober
	bindings    *persist.Keeper
	standby     *takeover.Standby
	inbox       *inbox
	deadlines   *userfunc.Deadlines
	lag         *datapath.Lag
	hadFlows    atomic.Bool // peers served connections for this host when its router joined
}

// connectionsSurvive reports whether the next router can adopt the redirected connections.
func (c *components) connectionsSurvive() bool {
	if c.parts.DatapathKind == spec.Userspace {
		return c.firstSpec.KeepsState()
	}
	return c.parts.Pinned
}

// New returns a router on these devices and sockets. It starts nothing: call Execute next, which closes the parts. If New
// fails, it closes them itself.
func New(sp *spec.Spec, parts platform.Parts, owner Owner) (*Run, error) {
	c, _, err := assemble(sp, parts, owner)
	return c, err
}

// assemble does the work of New. It also returns the loop, which only tests may keep.
func assemble(sp *spec.Spec, parts platform.Parts, owner Owner) (c *Run, _ *loop, err error) {
	closeIfFailed := func(part io.Closer) {
		if c == nil { // A function of the program may also have panicked. The next attempt needs the TUN and the ports.
			err = errors.Join(err, part.Close())
		}
	}
	defer closeIfFailed(&parts)
	if parts.Datapath == nil {
		parts.Datapath = new(datapath.EngineOnly)
		parts.Network = network.NopStack{}
	}
	owner.Dialer = cmp.Or(owner.Dialer, new(dialer.Dialer))
	var journal control.Journal
	if owner.Inspector != nil {
		journal = owner.Inspector.Choices
		owner.Inspector.Choices.SetLogged(sp.ListLogged())
	}
	engine, err := parts.Datapath.NewEngine(dpr.Config{
		Services: sp.Endpoints(nil),
		Seed:     sp.HashSeed(),
		MaxFlows: sp.MaxFlows,
		Timeouts: sp.Timeouts,
		Control:  control.Config{Journal: journal},
	})
	if err != nil {
		return nil, nil, err
	}
	defer closeIfFailed(engine)
	standby := takeover.New(parts.Network, sp.MoveAddr, sp.Logger)
	// A checkpoint shows that only the router has restarted, and not the host. The addresses then need not be moved
	// back, and that would delay the clients that are waiting.
	mayHaveBooted := len(parts.Datapath.InheritedCheckpoint()) == 0
	if mayHaveBooted && sp.MoveAddr != nil {
		if err := fetchAddrs(sp, &parts, standby, owner.ProgramCalls); err != nil {
			return nil, nil, err
		}
	}
	published := new(atomic.Pointer[loopState])
	published.Store(firstState(sp, *owner.Drains.Load()))
	shared := &components{firstSpec: sp, owner: owner, state: published, parts: parts, incarnation: uint64(time.Now().UnixNano()), engine: engine, standby: standby}
	mux := http.NewServeMux()
	if err := shared.init(mux); err != nil {
		return nil, nil, err
	}
	defer closeIfFailed(shared.transport)
	l := newLoop(shared, published)
	if err := l.prepare(); err != nil {
		return nil, nil, err
	}
	c = &Run{
		components:   shared,
		commander:    commander{commands: l.commands, ending: l.ending},
		followDrains: l.followDrains,
		runLoop:      l.runAndLeave,
		closingIsDue: make(chan struct{}, 1),
		CloseParts:   sync.OnceValue(shared.parts.CloseAllButDialer),
	}
	c.responder = newResponder(shared, c.commander)
	c.responder.handleCalls(mux, owner.Inspector, sp.Handler)
	shared.bindings.HandleCalls(mux)
	return c, l, nil
}

// fetchAddrs calls Config.MoveAddr to route a booting host's own addresses back to it, and waits for that. It must run
// before the router's first report, which ends the standby's takeover. It fails only if the datapath does.
//
// An address may arrive long before MoveAddr returns, and the kernel would reset the connections that peers serve there.
// So the datapath first begins the hold that the router keeps up until its first sync.
func fetchAddrs(sp *spec.Spec, parts *platform.Parts, standby *takeover.Standby, programCalls *callback.Watch) error {
	holds := make(map[netip.Addr]time.Time)
	for _, a := range sp.FrontendAddrs(nil) {
		holds[a] = time.Now().Add(flow.MaxHold) // FetchAddrs gives up earlier.
	}
	held := datapath.State{Services: sp.Endpoints(nil), Keys: sp.Keyring.Signers(), Settings: datapath.Settings{Timeouts: sp.Timeouts, Holds: holds}}
	if err := parts.Datapath.Apply(held); err != nil {
		return fmt.Errorf("node: %w", setting.Within("Services", err))
	}
	defer programCalls.Begin().End()        // Node.Close need not wait for this.
	silent := slog.New(slog.DiscardHandler) // The router logs the missing addresses when it looks for them itself.
	standby.FetchAddrs(new(frontends.Own).Next(sp.Addresses(nil), parts.Network, silent))
	return nil
}

// init creates the components around the engine. The control channel will serve mux. After a success, the caller must run
// or close the transport.
func (c *components) init(mux *http.ServeMux) (err error) {
	log := c.firstSpec.Logger
	c.inbox = newInbox(c.state)
	c.deadlines = userfunc.New(log, c.owner.ProgramCalls)
	c.lag = new(datapath.Lag)
	probesInUserspace := c.parts.DatapathKind == spec.Userspace && !c.firstSpec.NoPathCheck
	c.prober = probe.New(probe.Config{
		Offloads:  c.parts.DatapathKind == spec.BPF || probesInUserspace,
		NoProbes:  c.firstSpec.NoPathCheck,
		Mode:      c.firstSpec.ForwardingMode,
		Period:    c.firstSpec.Period,
		Send:      c.parts.Datapath.SendProbe,
		Log:       log,
		Completed: c.engine.Control().Evidence.CompletedHandshakes,
		IsBehind:  c.engine.Control().IsBehind,
	})
	c.table = reports.NewTable(reports.TableConfig{
		Period:       c.firstSpec.Period,
		Live:         c.engine.Live,
		UpdateCounts: c.engine.Control().Load.Refresh,
		MaxHosts:     spec.MaxPeers,
		Verify:       c.inbox.postUnverified,
	})
	c.monitor = checks.NewMonitor(c.parts.Network, log)
	c.channel, err = rpc.New(rpc.Config{
		ID:       c.firstSpec.ID,
		Keys:     c.firstSpec.Keyring,
		Listener: c.parts.Listener,
		Dial:     c.dialPeer,
		Known: func(from netip.Addr) bool {
			return isKnownPeer(c.table, c.state.Load().cluster, netip.AddrPortFrom(from, c.firstSpec.TunnelPort))
		},
		Handler: mux,
		Log:     log,
	})
	if err != nil {
		return err
	}
	c.flows = flowsync.New(c.engine, c.parts.Datapath, c.parts.Replies, c.channel.Call, log)
	c.bindings = persist.New(persist.Config{
		Engine:            c.engine.Control(),
		Connections:       c.flows.Connections,
		TakeProvenClients: c.parts.Datapath.TakeProvenClients,
		Call:              c.channel.Call,
		File:              c.firstSpec.PersistenceFile,
		Log:               log,
	})
	own := reports.NoticesConfig{ID: c.firstSpec.ID, Incarnation: c.incarnation, Keys: c.firstSpec.Keyring}
	c.notifier = notices.New(own, c.engine, c.parts.Tunnel, c.parts.Datapath)

	// A transport must know who this host is. The loop adds the rest of the report before the transport runs.
	if err := c.table.SetSelf(reports.Self{Cluster: c.firstSpec.Cluster, ID: c.firstSpec.ID, Incarnation: c.incarnation}); err != nil {
		return err
	}
	c.transport, err = platform.OpenTransport(c.firstSpec, c.owner.PeerNames, c.listKnownHosts, c.table, reportSocket{c.parts.Reports, c.state})
	return err
}

// dialPeer connects to a peer's control channel, and tells the prober how long the handshake has taken.
func (c *components) dialPeer(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	conn, err := c.parts.Dial(ctx, to)
	if socket, ok := conn.(*net.TCPConn); ok && c.parts.RoundTrip != nil {
		c.prober.RecordHandshake(to, c.parts.RoundTrip(socket))
	}
	return conn, err
}

// A reportSocket is the socket for reports. Its writes fail with EADDRNOTAVAIL while this host lacks its node address.
// Otherwise the kernel would choose another source address, and the peers would go on hearing a host that they cannot
// reach, and never take it over.
type reportSocket struct {
	reports.PacketConn
	state latest[loopState]
}

func (s reportSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	if st := s.state.Load(); st.own.IsLost(st.spec.Addr) {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}

// listKnownHosts returns the addresses of the peers that are not retired, including those of the checkpoint. Gossip looks
// for them, since a restarted router would otherwise know only its seeds, and may be the only seed that runs.
func (c *components) listKnownHosts() (addrs []netip.Addr) {
	for _, r := range c.state.Load().cluster.Records(time.Now()) {
		if r.State != cluster.Left {
			addrs = append(addrs, r.Node.Addr())
		}
	}
	return addrs
}
