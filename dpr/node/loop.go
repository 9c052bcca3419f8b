package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/takeover"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// One loop drives the node. In each round it reads the load table and the host's state, steps the state machine
// of package cluster, makes the host match the machine's output, and starts the requests that the output lists.
// Their results are events for a later round, so a round waits for no peer. There is a round at each tick, and
// after each event or major change. A routine report starts none: it only outdates the pickers.

const (
	// joinPeriods is how many report periods a node listens before it takes part. Every peer reports in the
	// first; the second allows for a lost report.
	joinPeriods = 2
	// gracePeriods is how many report periods packets are held for a peer that reports but does not sync.
	gracePeriods = 20
	// maxPeers limits the hosts that this one knows. The kernel's maps have room for 4096.
	maxPeers = 3072
	// firstReportTimeout is how soon after startup each peer in Config.Peers should have reported.
	firstReportTimeout = 10 * time.Second
)

// gracePeriod is gracePeriods as a time. However short the period is, it leaves room for several syncs.
func (c *Config) gracePeriod() time.Duration { return max(gracePeriods*c.Period, 5*syncTimeout) }

// newMachine returns the machine that decides about this node's peers.
func (n *router) newMachine() *cluster.Machine {
	return cluster.New(cluster.Config{
		ID: n.cfg.ID, Node: netip.AddrPortFrom(n.cfg.Addr, n.cfg.TunnelPort), MaxPeers: maxPeers,
		Period: n.cfg.Period, DeadAfter: reports.DeadPeriods * n.cfg.Period, GracePeriod: n.cfg.gracePeriod(),
		TakeoverLimit: n.cfg.TakeoverLimit, SameLink: n.standby.SharesLink,
	})
}

// A loop holds the state that only the goroutine of runLoop uses.
type loop struct {
	*router
	ctx   context.Context
	calls panics.Group
	log   peerLog

	// In a large cluster something changes all the time, so rounds and rebuilds of the pickers are paced.
	rounds, rebuilds cadence.Pacer

	started     time.Time
	applied     *cluster.Output // the last output that was applied
	logged      *cluster.Output // the last one whose changes were logged
	hostChecked time.Time       // when this host's addresses, table and paths were last looked at
	// outdated says that the pickers lack some changes. They are not rebuilt before rebuildAt.
	outdated  bool
	rebuildAt time.Time
	lastUsed  map[string]time.Time    // when each peer in use last had a flow of this host
	releaseAt map[[2]string]time.Time // by host and service; see moveUnreplied
	byNotices bool                    // see updatePickers
	hasSynced bool                    // this host has known all flows at its addresses, at least once
}

// runLoop runs rounds until ctx is done.
func (n *router) runLoop(ctx context.Context) (err error) {
	l := &loop{router: n, ctx: ctx, log: peerLog{logger: n.cfg.Logger, period: n.cfg.Period}, started: time.Now(), applied: new(cluster.Output), logged: new(cluster.Output)}
	defer func() {
		if err = n.standby.Release(); err != nil {
			err = fmt.Errorf("node: addresses of unreachable hosts: %w", err)
		}
	}()
	defer l.calls.Wait()
	changes, cancel := n.table.SubscribeMajor()
	defer cancel()
	reports, cancel := n.table.Subscribe()
	defer cancel()
	firstReportsDue := time.After(firstReportTimeout)
	timer := time.NewTimer(0)
	defer timer.Stop()
	var earliest, latest time.Time
	for isRoundDue := true; ctx.Err() == nil; {
		if isRoundDue {
			cadence.Sleep(ctx, time.Until(earliest))
			earliest, latest = l.runRound()
		}
		timer.Reset(time.Until(earlier(latest, l.refreshPickers())))
		routine := reports
		if l.canReportsWait() {
			routine = nil
		}
		isRoundDue = true
		select {
		case <-ctx.Done():
		case <-timer.C:
			isRoundDue = !time.Now().Before(latest)
		case <-routine:
			l.outdated, isRoundDue = true, false
		case <-n.inbox.wake:
		case <-n.engine.Control().UrgentQueries():
		case <-changes:
			l.outdated = true
		case <-n.prober.Changed():
			l.outdated, l.hostChecked = true, time.Time{}
		case <-firstReportsDue:
			if s := n.current.Load(); s.Transport == nil { // a Transport warns about its seeds by itself
				l.log.logUnheard(s.reportTargets(), n.table.Members(time.Now()), fmt.Sprintf("UDP port %d, and UDP and TCP port %d", s.ReportPort, s.TunnelPort))
			}
		}
	}
	return nil
}

// maxCheckInterval is the longest time between two calls of checkHost.
const maxCheckInterval = 500 * time.Millisecond

// runRound runs one round, and returns when the next one may begin and when it must.
func (l *loop) runRound() (earliest, latest time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	l.findPeersInUse(now)
	checkInterval := min(l.cfg.Period, maxCheckInterval)
	if now.Sub(l.hostChecked) >= checkInterval*9/10 {
		l.hostChecked = now
		l.checkHost(now)
	}
	joinAt := l.started.Add(joinPeriods * l.cfg.Period)
	if !now.Before(joinAt) && l.view.Load().joining {
		l.publishState(func(v *view) { v.joining = false })
	}
	// This is done in each round, since a failing server attracts all clients until it is noticed.
	for service, stats := range l.judge.AddSamples(l.view.Load().own, l.host.Datapath.Samples(), now) {
		l.table.SetConnStats(service, stats)
	}
	if l.judge.EvaluateHandshakes(now) {
		l.wiring.routesValid, l.outdated = false, true
	}
	l.flows.CollectQueries(now)
	out := l.step(l.inbox.take())
	if err := l.wire(l.current.Load()); err != nil {
		l.logWiringError(err, now)
	}
	l.applyOutput(out)
	l.endGuard(out)
	l.startRequests()
	l.flows.SolicitAgain(now)
	if l.wiring.peersChanged { // a picker must not name a peer that is gone
		l.rebuildPickers()
	}
	latest = earlier(now.Add(cadence.Wait(now, min(checkInterval, cadence.Period))), out.Next)
	if joinAt.After(now) {
		latest = earlier(latest, joinAt)
	}
	return l.rounds.Done(now, l.cfg.Period/4), latest
}

// logWiringError logs why a round could not apply its changes.
func (l *loop) logWiringError(err error, now time.Time) {
	if errors.Is(err, os.ErrClosed) {
		// The TUN is gone, and this round has noticed before the packet loop. That loop is about to end the router
		// with the reason, so nothing will be tried again.
		return
	}
	if l.loggedErrors.IsNew(err.Error(), now) {
		l.cfg.Logger.Error("cannot apply a change in the cluster; it will be tried again", "err", err)
	}
}

// earlier returns the earlier of two times, or a if b is zero.
func earlier(a, b time.Time) time.Time {
	if !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

// checkHost polls what changes without a notification.
func (l *loop) checkHost(now time.Time) {
	l.dropUnused()
	l.table.Tick(now)
	l.refreshOwnReport()
	l.paceReports()
	l.moveUnreplied(now)
	l.wiring.routesValid, l.outdated = false, true
}

// canReportsWait reports whether routine reports can wait for the next check. They cannot while this host redirects by
// them, since its estimates assume that a report is new.
func (l *loop) canReportsWait() bool { return len(l.view.Load().inUse) == 0 || l.byNotices }

// readsPerPeriod is how often reports are read if they come more than twice as often.
const readsPerPeriod = 10

// paceReports lets the reports of a large cluster queue up, so that they wake this process no more often than
// those of a small one.
func (l *loop) paceReports() {
	var pause time.Duration
	if len(l.view.Load().cluster.Peers) > 2*readsPerPeriod && l.canReportsWait() {
		pause = min(l.cfg.Period, reports.DefaultPeriod) / readsPerPeriod
	}
	if l.host.reportPause != nil {
		l.host.reportPause.Store(int64(pause))
	}
}

// refreshPickers rebuilds the pickers if they are outdated. If it is too early for that, it returns the time at
// which to call it again.
func (l *loop) refreshPickers() (due time.Time) {
	switch {
	case !l.outdated:
	case time.Now().Before(l.rebuildAt):
		return l.rebuildAt
	default:
		l.mu.Lock()
		defer l.mu.Unlock()
		l.rebuildPickers()
	}
	return time.Time{}
}

// rebuildPickers gives the policies the latest reports. The caller holds mu.
func (l *loop) rebuildPickers() {
	now := time.Now()
	l.byNotices = l.updatePickers(now)
	l.refreshed.Store(new(time.Now()))
	l.outdated, l.wiring.peersChanged, l.rebuildAt = false, false, l.rebuilds.Done(now, 2*l.cfg.Period)
}

// step steps the machine, and publishes its output. The caller holds mu.
func (n *router) step(events []cluster.Event) *cluster.Output {
	for _, e := range events {
		if e.Kind == cluster.Verify && e.OK { // so that the machine learns of the event and of the member in one step
			_ = n.table.ReceiveVerified(*e.Report, e.Sent) // any error recurs with the next report
		}
	}
	now, v := time.Now(), n.view.Load()
	in := cluster.Input{
		Now: now, Members: n.table.Members(now), Events: events, Joining: v.joining,
		Frontends: n.current.Load().frontendAddrs(), LostAddrs: v.own.Lost, Yielded: slices.Concat(n.host.Network.YieldedAddrs(), n.wiring.refused),
		NoTakeover: n.noTakeover,
	}
	for i := range in.Members {
		m := &in.Members[i]
		if n.flows.HasQueries(m.ID) {
			in.Wanted = append(in.Wanted, cluster.Request{Kind: cluster.QueryFlows, Peer: m.ID})
		}
		if !m.Local && m.State < reports.Stale && n.table.NeedsHoldings(m.ID) {
			in.Wanted = append(in.Wanted, cluster.Request{Kind: cluster.FetchHoldings, Peer: m.ID})
		}
	}
	in.Awaited = n.listAwaited(v.cluster)
	out := n.machine.Step(in)
	n.publish(func(v *view) { v.cluster = out })
	n.inbox.isBusy.Store(len(out.Verifying) >= cluster.MaxVerifications)
	n.pendingRequests = append(n.pendingRequests, out.Requests...)
	if out.Save && n.host.pinned {
		n.wiring.checkpoint = encodeCheckpoint(n.cfg.Cluster, out)
	}
	return out
}

// listAwaited returns the peers whose clients wait until the peer is back or unreachable. UDP flows stay with their
// host until then. Bound clients, and those who would get a backup, wait once the peer's reports are stale.
func (n *router) listAwaited(out *cluster.Output) (ids []string) {
	services := n.current.Load().Services
	for i := range out.Peers {
		p := &out.Peers[i]
		isStale := !p.Reporting || p.Member.State >= reports.Stale
		waitsForPeer := func(s Service) bool {
			if s.Proto == dpr.UDP && n.engine.Control().OpenFlows(p.ID, s.Name) > 0 {
				return true
			}
			return isStale && (s.Persistence > 0 || len(s.Backup) > 0)
		}
		if slices.ContainsFunc(services, waitsForPeer) {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// applyOutput acts on the difference between an output and the one before.
func (l *loop) applyOutput(out *cluster.Output) {
	before := l.applied
	l.applied = out
	if owners := takeover.Owners(out); !slices.Equal(owners, takeover.Owners(before)) {
		l.table.SetTakeovers(owners)
	}
	if out.Handovers != before.Handovers {
		l.table.SetHandovers(out.Handovers)
	}
	l.standby.Announce(l.ctx, l.view.Load().own, before, out)
	for i := range out.Peers {
		p := &out.Peers[i]
		was := before.Peer(p.ID)
		if was == nil {
			continue
		}
		if was.Incarnation != p.Incarnation {
			l.judge.ForgetFailures(p.ID)
			l.calls.Go(l.ctx, func() { l.flows.ResetLost(l.ctx, targetOf(p.Member), 4*joinPeriods*l.cfg.Period, l.cfg.gracePeriod()) })
		}
		if was.State < cluster.Unreachable && p.State >= cluster.Unreachable {
			l.channel.Disconnect(p.Node)
		}
	}
	if !l.view.Load().joining { // until then it may not have heard from all hosts
		l.log.logChanges(l.logged, out)
		l.logged = out
	}
}

// endGuard ends the effect of [SuppressResets] when this host has synced for the first time. A host that hears no
// peer stops holding packets too, but its switch port may only be late, so its guard stays until the limit.
func (l *loop) endGuard(out *cluster.Output) {
	isHeld := func(a netip.Addr) bool { return slices.Contains(out.Hold, a) }
	isAlive := func(p cluster.Peer) bool { return p.State == cluster.Alive }
	if l.hasSynced || l.host.removeGuard == nil || !slices.ContainsFunc(out.Peers, isAlive) || slices.ContainsFunc(l.current.Load().frontendAddrs(), isHeld) {
		return
	}
	l.hasSynced = true
	l.calls.Go(l.ctx, func() {
		if err := l.host.removeGuard(); err != nil {
			l.cfg.Logger.Warn("cannot remove the guard against resets at boot; if there is one, it ends by itself", "err", err)
		}
	})
}

// inUseFor is how long a peer is in use after its last flow of this host.
const inUseFor = 10 * time.Second

// findPeersInUse publishes the peers that serve flows of this host, or lately did. Only the paths
// to these are watched closely. The others take turns, so that they cost the same however many there are.
func (l *loop) findPeersInUse(now time.Time) {
	if l.lastUsed == nil {
		l.lastUsed = make(map[string]time.Time)
	}
	engine, services := l.engine.Control(), l.current.Load().Services
	for id := range l.wiring.routes {
		if slices.ContainsFunc(services, func(s Service) bool { return engine.OpenFlows(id, s.Name) > 0 }) {
			l.lastUsed[id] = now
		}
	}
	maps.DeleteFunc(l.lastUsed, func(_ string, last time.Time) bool { return now.Sub(last) >= inUseFor })
	inUse := make(map[string]bool, len(l.lastUsed))
	for id := range l.lastUsed {
		inUse[id] = true
	}
	if !maps.Equal(inUse, l.view.Load().inUse) {
		l.publish(func(v *view) { v.inUse = inUse })
	}
}
