package controlplane

import (
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/cluster/takeover"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/notices"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/controlplane/userfunc"
	"github.com/carom-dpr/carom/internal/node/dialer"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/ratelimit"
)

// A reporter watches this host, and describes it to the peers. It keeps this host's entry in the load table, from which the
// transport makes its reports.
type reporter struct {
	incarnation     uint64
	canHold         bool                          // see platform.Parts.CanHold
	checkPrivileges func() platform.PrivilegeLoss // nil if the router needs none
	log             *slog.Logger
	engine          *dpr.Engine
	datapath        datapath.Datapath
	network         network.Addrs
	table           *reports.Table
	notifier        *notices.Notifier
	monitor         *checks.Monitor
	standby         *takeover.Standby
	deadlines       *userfunc.Deadlines
	dialer          *dialer.Dialer

	fillingTables    fillingTables
	synLimit         synLimitLog
	refusingServices ratelimit.RepeatFilter
}

func newReporter(c *components) reporter {
	return reporter{
		incarnation: c.incarnation, canHold: c.parts.CanHold(), checkPrivileges: c.parts.CheckPrivileges, log: c.firstSpec.Logger,
		engine: c.engine, datapath: c.parts.Datapath, network: c.parts.Network, table: c.table,
		notifier: c.notifier, monitor: c.monitor, standby: c.standby, deadlines: c.deadlines, dialer: c.owner.Dialer,
	}
}

// hostFacts change without a notification, so the reporter polls them.
type hostFacts struct {
	own           *frontends.Own // which of its addresses this host has
	privilegeLoss platform.PrivilegeLoss
	isTableFull   bool // the NAT table is full
	isBlocked     bool // no packets reach the router; the datapath logs this itself
	isBridged     bool // a frontend is on a bridge, so clients on its network may be this host's guests
	// inside is reports.Report.Inside, followed by zeros. It is an array so that facts can be compared.
	inside [reports.MaxInside]netip.Prefix
}

// observe returns the present facts, and logs how they differ from those of the state. It also warns of tables that fill,
// and of SYNs that were rate-limited.
func (r *reporter) observe(st *loopState) hostFacts {
	log := r.log
	stats, err := r.datapath.Stats()
	mayStillBeFull := st.isTableFull && err != nil // An error does not show that the table has room again.
	facts := hostFacts{
		own:         st.own.Next(st.spec.Addresses(st.formerServices), r.network, log),
		isTableFull: stats.Full || mayStillBeFull,
		isBlocked:   stats.Blocked != "",
		isBridged:   r.network.HasBridge(),
	}
	copy(facts.inside[:], r.listInside(st.spec.OwnReport().Node.Addr(), facts.own))
	// A program can give up its privileges at any time, as by setuid, so they are read at each check of the host.
	if r.checkPrivileges != nil {
		facts.privilegeLoss = r.checkPrivileges()
	}
	switch loss := facts.privilegeLoss; {
	case loss == st.privilegeLoss:
	case loss.Warning != "":
		log.Warn(loss.Warning, "event", "privileges-lost")
	default:
		log.Info("the program has its privileges again", "event", "privileges-back")
	}
	r.fillingTables.update(tableUsage(r.engine, st, &stats), log)
	r.synLimit.update(stats.LimitedSYN, time.Now(), log)
	switch {
	case facts.isTableFull && !st.isTableFull:
		log.Warn("the NAT table is full, so peers redirect nothing to this host; its own clients are served: raise max_flows", "event", "table-full")
	case !facts.isTableFull && st.isTableFull:
		log.Info("the NAT table has room again", "event", "table-room")
	}
	return facts
}

// listInside returns the clients that peers must not redirect here. It leaves out the addresses that they know anyway.
func (r *reporter) listInside(node netip.Addr, own *frontends.Own) []netip.Prefix {
	known := slices.Concat(own.Reportable(), []netip.Addr{node})
	isKnown := func(p netip.Prefix) bool { return p.IsSingleIP() && subnet.Covered(known, p.Addr()) }
	var shared []netip.Prefix // the networks on which other machines are clients
	for _, a := range known {
		shared = append(shared, r.network.OnLinkPrefix(a))
	}
	return subnet.Summarize(slices.DeleteFunc(slices.Clone(r.network.Inside()), isKnown), reports.MaxInside, subnet.NewSet(shared))
}

// report replaces this host's entry in the load table. It also gives the notifier the services of the specification.
func (r *reporter) report(st *loopState) error {
	sp := st.spec
	var watchable []notices.ServiceConfig
	for _, service := range sp.Services {
		load := r.deadlines.Of(service.Name).Load(service.Load)
		dialled := func() (loadrule.Work, uint64) { return r.dialer.Service(service.Name).CountWork() }
		watchable = append(watchable, notices.ServiceConfig{Name: service.Name, Proto: service.Proto, Load: load, Dialled: dialled})
	}
	r.notifier.SetServices(watchable)

	self := sp.OwnReport()
	self.Incarnation = r.incarnation
	self.State = st.reportedState()
	self.Frontends = st.own.Reportable()
	self.Inside = slices.DeleteFunc(slices.Clone(st.inside[:]), func(p netip.Prefix) bool { return !p.IsValid() })
	self.NoTakeover = st.noTakeover != ""
	self.Emptying = st.isEmptying()
	for i := range self.Services {
		service := &self.Services[i]
		service.Conns = r.engine.Control().Load.Service(service.Name).Serving
		service.OwnLoad = r.notifier.OwnLoad(service.Name)
		service.Full = st.isTableFull || st.isBlocked // In both cases, this host cannot serve redirected flows.
		service.Bridged = st.isBridged
		service.Draining = st.drains.Services[service.Name] != status.Drain{}
		if movesBoundClients(st.drains, service.Name) && sp.Services[i].Persistence > 0 {
			service.Weight = new(0) // Bound clients stay with a host that only drains, and leave one without weight.
		}
		service.Frontends = st.own.AsReported(service.Frontends)
		health := r.monitor.Health(service.Name)
		service.Unhealthy = !health.Healthy
		service.Slow = health.Slow
		service.Unchecked = health.Unchecked
	}
	return r.table.SetSelf(self)
}

// whyNoTakeover returns the reason why this host begins no takeover, or "". Reports say only whether there is one, so
// that the peers stop counting on this host. "carom status" asks each host for its reason.
func (r *reporter) whyNoTakeover(st *loopState) status.NoTakeover {
	isBalanced := func(s spec.Service) bool { return !choices.IsDryRun(s.Policy) }
	isDryRun := len(st.spec.Services) > 0 && !slices.ContainsFunc(st.spec.Services, isBalanced)
	switch {
	case st.privilegeLoss.StopsTakeovers:
		return status.LostPrivileges
	case st.spec.NoTakeover:
		return status.TurnedOff
	case !r.canHold || r.standby.IsUnable(st.own.Config):
		return status.Unsupported
	case isDryRun && st.spec.PausesInDryRun:
		return status.InDryRun
	}
	return ""
}

// reportHealth tells the peers at once how this host's servers are.
func (r *reporter) reportHealth(sp *spec.Spec) {
	for _, s := range sp.Services {
		if health := r.monitor.Health(s.Name); !health.Unchecked {
			r.table.SetHealth(s.Name, health.Healthy, health.Slow)
		}
	}
}

// reportLoad puts the rate and the mean wait of each service into this host's report, and the room that its standby needs.
func (r *reporter) reportLoad(st *loopState, now time.Time) {
	for _, s := range st.spec.Services {
		rate, meanWait := r.notifier.ReadMeter(s.Name, choices.IsDryRun(s.Policy))
		r.table.SetWait(s.Name, rate, meanWait, now, checkInterval(st.spec))
	}
	r.table.SetTakeoverFlows(takeoverRoom{r.engine, st}.findTakeoverFlows(r.table, r.standby, now))
}

// fillingTables are the tables whose high usage has been logged, and which have stayed more than half full since.
type fillingTables map[dpr.Table]bool

// update warns of each table whose usage is high and which is not in f yet, and adds it to f. A table leaves f when it
// is at most half full, and can then be warned of again.
func (f *fillingTables) update(usage map[dpr.Table]dpr.TableUsage, log *slog.Logger) {
	was := *f
	now := fillingTables{}
	for table, u := range usage {
		switch {
		case was[table]:
			now[table] = u.Share() > 0.5
		case u.IsHigh():
			now[table] = true
			log.Warn(status.Advice(table, u), "event", "table-filling")
		}
	}
	*f = now
}

// A synLimitLog warns when SYNs exceed Config.SYNRate, once for each flood.
type synLimitLog struct {
	limited uint64 // the datapath's count at the last update
	logged  ratelimit.RepeatFilter
}

func (l *synLimitLog) update(limited uint64, now time.Time, log *slog.Logger) {
	const event = "syn-limit"
	if limited <= l.limited {
		return
	}
	if l.logged.IsNew(event, now) {
		log.Warn("more clients connect than syn_rate allows, so the rest go to this host's server, even if it is drained, "+
			"or are refused if refuse_if_none_healthy has closed the port: unless this is a flood, raise syn_rate and restart the router", "event", event, "connections", limited-l.limited)
	}
	l.limited = limited
}

// A standby, the peer that takes over a dead host's addresses, needs room for that host's redirected flows beside its
// own. Only the owner of the addresses knows how many flows it has, and only the standby knows its room. So the owner
// reports the number, and the standby warns if the sum would fill its table.

// A takeoverRoom makes these estimates for one moment.
type takeoverRoom struct {
	engine *dpr.Engine
	state  *loopState
}

// A tableDemand adds up the flows that need room in a table.
type tableDemand struct{ connections, udpFlows int }

// entries returns how many table entries the flows need. longLivedUDP is the number of all of this host's long-lived
// UDP flows. UDP flows beyond that number are not counted, since they are one-shot flows such as DNS queries, which can
// be evicted. A long-lived flow counts twice, since such flows get only half of the room that TCP leaves.
func (d *tableDemand) entries(longLivedUDP int) int {
	return d.connections + 2*min(d.udpFlows, longLivedUDP)
}

// countRedirected adds to d the flows that this host has redirected to a peer, for the services that the peer reports.
// The count of TCP connections is capped at the number that the peer reports, since this host's table also has forged
// and ended connections. The count of UDP flows is not capped, since a report leaves out the flows that are idle.
func (r takeoverRoom) countRedirected(d *tableDemand, peer *reports.Member) {
	for _, s := range r.state.spec.Services {
		reported := frontends.FindService(peer, s.Name)
		if reported == nil {
			continue
		}
		open := max(r.engine.Control().Load.Open(peer.ID, s.Name), 0)
		if s.Proto == dpr.UDP {
			d.udpFlows += open
		} else {
			d.connections += min(open, int(reported.Conns))
		}
	}
}

// forwardsForPeer reports whether this host forwards flows at a peer's addresses, which it has taken over or has just
// handed back. The room for a takeover is not estimated then, since these flows would count twice as soon as that peer
// is back.
func (r takeoverRoom) forwardsForPeer() bool {
	return slices.ContainsFunc(r.state.cluster.Peers, func(p cluster.Peer) bool { return len(p.CapturedAddrs()) > 0 })
}

// findTakeoverFlows returns, for this host's report, its standby and the number of table entries that the standby would
// need to take this host over. It returns the zero value if no entry is needed, if there is no standby, or if this host
// forwards flows at a peer's addresses.
func (r takeoverRoom) findTakeoverFlows(table *reports.Table, links *takeover.Standby, now time.Time) reports.TakeoverFlows {
	isIdle := len(r.state.inUse) == 0 // An idle router must stay cheap.
	if isIdle || r.forwardsForPeer() {
		return reports.TakeoverFlows{}
	}
	members := table.Members(now)
	standby := status.FindStandby(members, links.SharesLink)
	if standby == nil {
		return reports.TakeoverFlows{}
	}
	var needed tableDemand
	for i := range members {
		// The standby has entries for the flows that it serves already.
		if peer := &members[i]; !peer.Local && peer.ID != standby.ID {
			r.countRedirected(&needed, peer)
		}
	}
	flows := needed.entries(r.engine.Control().Load.UDPSessions())
	if flows == 0 {
		return reports.TakeoverFlows{}
	}
	return reports.TakeoverFlows{Standby: reports.HashHost(standby.ID), Count: uint32(flows)}
}

// tableUsage returns how full the tables of the engine and of the datapath are.
func tableUsage(engine *dpr.Engine, st *loopState, stats *datapath.Stats) map[dpr.Table]dpr.TableUsage {
	usage := engine.Stats().Tables
	maps.Copy(usage, stats.Tables)
	takeoverRoom{engine, st}.addTakeoverUsage(usage)
	return usage
}

// addTakeoverUsage sets usage[status.AfterTakeover] to how full this host's flow table would be after a takeover.
// Among the live peers that name this host as their standby, it assumes the one with the most flows. It sets nothing if
// no such peer has flows, or if this host already forwards flows at a peer's addresses.
func (r takeoverRoom) addTakeoverUsage(usage map[dpr.Table]dpr.TableUsage) {
	self := reports.HashHost(r.state.spec.ID)
	peers := r.state.cluster.Peers
	inherited := 0
	for i := range peers {
		// The flows of a peer that is silent may be in the table already.
		if p := &peers[i]; p.State == cluster.Alive && p.TakeoverFlows.Standby == self {
			inherited = max(inherited, int(p.TakeoverFlows.Count))
		}
	}
	if inherited == 0 || r.forwardsForPeer() {
		return
	}

	longLived := r.engine.Control().Load.UDPSessions()
	own := tableDemand{udpFlows: longLived}
	for i := range peers {
		r.countRedirected(&own, peers[i].Member)
	}
	table, isOffloaded := usage[datapath.OffloadedTable]
	if !isOffloaded { // In user space, the flows that this host serves are in the same table.
		table = usage[dpr.TableFlows]
		for _, s := range r.state.spec.Services {
			if s.Proto == dpr.TCP {
				own.connections += int(r.engine.Control().Load.Service(s.Name).Serving.Load())
			}
		}
	}
	usage[status.AfterTakeover] = dpr.TableUsage{Used: own.entries(longLived) + inherited, Limit: table.Limit}
}

// movesBoundClients reports whether the drains move a service's bound clients away from this host. That needs
// NoNewFlows, and either MovesBoundClients or NoRedirects. Each may be set for the host or for the service. NoRedirects
// counts because a host that redirects nothing is about to leave, and cannot wait for its bound clients.
func movesBoundClients(host status.Drains, service string) bool {
	own := host.Services[service]
	servesNobody := host.NoNewFlows || own.NoNewFlows
	return servesNobody && (host.MovesBoundClients || own.MovesBoundClients || host.NoRedirects || own.NoRedirects)
}
