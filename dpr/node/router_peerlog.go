package node

import (
	"log/slog"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/takeover"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A peerLog writes one line when another host joins, leaves, falls silent, dies, or comes back. If the same thing
// happens to several hosts at once, they share a line. Each line is a difference between two outputs of the
// [cluster.Machine].
type peerLog struct {
	logger *slog.Logger
	period time.Duration // this host's report period
}

// A loggedState is a host's state as the log shows it.
type loggedState uint8

const (
	stateUnknown loggedState = iota
	stateUp
	stateStopped // its last report said that its router ends
	stateSilent
	stateDead
	stateRetired
)

// loggedTransitions are the transitions that are logged.
var loggedTransitions = []struct {
	event, text string
	warn        bool
	to          loggedState
	from        []loggedState
}{
	{
		event: "host-joined",
		text:  "a host has joined",
		from:  []loggedState{stateUnknown, stateStopped, stateRetired},
		to:    stateUp,
	},
	{
		event: "host-back",
		text:  "a host is back",
		from:  []loggedState{stateSilent, stateDead},
		to:    stateUp,
	},
	{
		event: "host-left",
		text:  "a host has left",
		from:  []loggedState{stateUp},
		to:    stateStopped,
	},
	{
		event: "host-silent",
		text:  "a host is silent and gets no new connections: its router, the host or the network is down",
		warn:  true,
		from:  []loggedState{stateUp},
		to:    stateSilent,
	},
	{
		event: "host-dead",
		text:  "a host is dead: connections that it served are reset",
		warn:  true,
		from:  []loggedState{stateUp, stateSilent},
		to:    stateDead,
	},
	{
		event: "host-retired",
		text:  "a host is retired: nobody takes over its addresses",
		from:  []loggedState{stateUp, stateStopped, stateSilent, stateDead},
		to:    stateRetired,
	},
}

// silentPeriods is how many report periods may pass without a peer's report before the log calls it silent.
const silentPeriods = 3

func (l peerLog) loggedStateOf(p *cluster.Peer) loggedState {
	switch {
	case p == nil:
		return stateUnknown
	case p.State == cluster.Left:
		return stateRetired
	case p.State == cluster.Dead:
		return stateDead
	case l.reportsOnTime(p):
		return stateUp
	case p.Final:
		return stateStopped
	}
	return stateSilent
}

func (l peerLog) reportsOnTime(p *cluster.Peer) bool {
	if !p.Reporting || p.Member.State >= reports.Stale {
		return false
	}
	longestSilence := silentPeriods*max(p.Period, l.period) + p.Delay
	return p.Age <= longestSilence
}

// logChanges logs what has happened to other hosts between two outputs.
func (l peerLog) logChanges(before, now *cluster.Output) {
	// hosts and since are indexed like loggedTransitions. hosts has the IDs of the hosts that made each transition, and
	// since has the earliest of their last reports.
	hosts := make([][]string, len(loggedTransitions))
	since := make([]time.Time, len(loggedTransitions))
	for i := range now.Peers {
		p := &now.Peers[i]
		was := before.Peer(p.ID)
		l.logTakeover(was, p, now.Now)
		from := l.loggedStateOf(was)
		to := l.loggedStateOf(p)
		for j, t := range loggedTransitions {
			if t.to != to || !slices.Contains(t.from, from) {
				continue
			}
			if hosts[j] == nil || p.LastReport.Before(since[j]) {
				since[j] = p.LastReport
			}
			hosts[j] = append(hosts[j], p.ID)
		}
		l.logSync(was, p)
	}
	for i := range before.Peers {
		if was := &before.Peers[i]; now.Peer(was.ID) == nil {
			l.logTakeover(was, nil, now.Now)
		}
	}
	l.logLimits(before, now)
	for j, t := range loggedTransitions {
		switch {
		case len(hosts[j]) == 0:
		case t.warn:
			l.logger.Warn(t.text, "event", t.event, "hosts", hosts[j], "since", since[j].Format(time.TimeOnly))
		default:
			l.logger.Info(t.text, "event", t.event, "hosts", hosts[j])
		}
	}
}

// logLimits logs the limits that this host has just reached.
func (l peerLog) logLimits(before, now *cluster.Output) {
	if len(before.Peers) < maxPeers && len(now.Peers) >= maxPeers {
		l.logger.Warn("this host remembers no further hosts that are gone: retire dead ones with \"carom forget\", or split the cluster", "limit", maxPeers)
	}
	if len(takeover.Owners(before)) < cluster.MaxTakeovers && len(takeover.Owners(now)) >= cluster.MaxTakeovers {
		l.logger.Warn("this host takes over no further hosts, so their other peers have to: retire dead ones with \"carom forget\"", "limit", cluster.MaxTakeovers)
	}
}

// logTakeover logs that this host has announced or ended its takeover of a peer. was and p are that peer in the
// previous and in the present output, and nil where the output lacks it.
func (l peerLog) logTakeover(was, p *cluster.Peer, now time.Time) {
	had := was != nil && was.Takeover.IsAnnounced()
	has := p != nil && p.Takeover.IsAnnounced()
	switch {
	case has && !had:
		l.logger.Warn("a host is unreachable: this one has taken over its addresses", "event", "address-taken", "host", p.ID, "addrs", p.Takeover.Addrs,
			"silent", now.Sub(p.LastReport).Round(time.Millisecond))
	case had && !has:
		l.logger.Info("this host has released the addresses of another", "event", "address-returned", "host", was.ID,
			"back", p != nil && p.State == cluster.Alive)
	}
}

func (l peerLog) logSync(was, p *cluster.Peer) {
	hadFailed := was != nil && was.SyncFailed
	hasChanged := !hadFailed || was.SyncSlow != p.SyncSlow
	switch {
	case p.SyncSlow && hasChanged:
		l.logger.Warn("a peer accepts connections but does not respond to queries in time, so this host may reset connections that it serves: "+
			"see its log, and give its router more processor time", "peer", p.ID, "at", p.Node)
	case p.SyncFailed && hasChanged:
		l.logger.Warn("a peer reports but does not respond to queries, so this host may reset connections that it serves: see its log, or open its TCP port",
			"peer", p.ID, "at", p.Node)
	case hadFailed && !p.SyncFailed && p.State == cluster.Alive:
		l.logger.Info("a peer responds to queries again", "peer", p.ID)
	}
}

// logUnheard warns of the destinations of this host's reports from which no report has come. ports is a text for the
// warning, which names the ports that firewalls must admit.
func (l peerLog) logUnheard(targets []netip.AddrPort, members []reports.Member, ports string) {
	if silent := listUnheard(targets, members, network.Prefixes()); len(silent) > 0 {
		l.logger.Warn("no reports from some peers: they are not running, their peers lack this host, a firewall blocks their reports, "+
			"the network carries no broadcasts, or this host rejects them (which is logged separately)",
			"event", "peers-unheard", "peers", silent, "open", ports)
	}
}

// listUnheard returns the targets that no report has come from, never this host itself. It includes a broadcast address
// only if no peer has reported at all.
func listUnheard(targets []netip.AddrPort, members []reports.Member, networks []netip.Prefix) (silent []netip.Addr) {
	hasPeers := slices.ContainsFunc(members, func(m reports.Member) bool { return !m.Local })
	for _, to := range targets {
		a := to.Addr().Unmap()
		heard := slices.ContainsFunc(members, func(m reports.Member) bool {
			isPeerFrontend := !m.Local && slices.Contains(m.Frontends, a)
			return m.Node.Addr().Unmap() == a || isPeerFrontend
		})
		isAnsweredBroadcast := hasPeers && network.IsBroadcast(a, networks)
		if !heard && !isAnsweredBroadcast {
			silent = append(silent, a)
		}
	}
	return silent
}
