package node

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/linux/network"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// The log gets one line when another host joins, leaves, falls silent, dies, or comes back. If the same
// thing happens to several hosts at once, they share a line. Each line is a difference between two outputs of
// the machine.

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
	{"host-joined", "a host has joined", false, stateUp, []loggedState{stateUnknown, stateStopped, stateRetired}},
	{"host-back", "a host is back", false, stateUp, []loggedState{stateSilent, stateDead}},
	{"host-left", "a host has left", false, stateStopped, []loggedState{stateUp}},
	{"host-silent", "a host is silent and gets no new connections: its router, the host or the network is down", true, stateSilent, []loggedState{stateUp}},
	{"host-dead", "a host is dead: connections that it served are reset", true, stateDead, []loggedState{stateUp, stateSilent}},
	{"host-retired", "a host is retired: nobody takes over its addresses", false, stateRetired, []loggedState{stateUp, stateStopped, stateSilent, stateDead}},
}

// silentPeriods is how many report periods a host can be quiet before it counts as silent.
const silentPeriods = 3

func (c *Config) loggedStateOf(p *cluster.Peer) loggedState {
	switch {
	case p == nil:
		return stateUnknown
	case p.State == cluster.Left:
		return stateRetired
	case p.State == cluster.Dead:
		return stateDead
	case p.Reporting && p.Member.State < loadinfo.Stale && p.Age <= silentPeriods*max(p.Period, c.Period):
		return stateUp
	case p.Final:
		return stateStopped
	}
	return stateSilent
}

// logChanges logs what has happened to other hosts between two outputs.
func (c *Config) logChanges(before, now *cluster.Output) {
	hosts, since := make([][]string, len(loggedTransitions)), make([]time.Time, len(loggedTransitions))
	for i := range now.Peers {
		p := &now.Peers[i]
		was := before.Peer(p.ID)
		c.logTakeover(was, p, now.Now)
		from, to := c.loggedStateOf(was), c.loggedStateOf(p)
		for j, t := range loggedTransitions {
			if t.to != to || !slices.Contains(t.from, from) {
				continue
			}
			if hosts[j] == nil || p.LastReport.Before(since[j]) {
				since[j] = p.LastReport
			}
			hosts[j] = append(hosts[j], p.ID)
		}
		c.logSync(was, p)
	}
	for i := range before.Peers {
		if was := &before.Peers[i]; now.Peer(was.ID) == nil {
			c.logTakeover(was, nil, now.Now)
		}
	}
	for j, t := range loggedTransitions {
		switch {
		case len(hosts[j]) == 0:
		case t.warn:
			c.Logger.Warn(t.text, "event", t.event, "hosts", hosts[j], "since", since[j].Format(time.TimeOnly))
		default:
			c.Logger.Info(t.text, "event", t.event, "hosts", hosts[j])
		}
	}
}

// logTakeover logs that a takeover has begun or ended. Either peer may be nil.
func (c *Config) logTakeover(was, p *cluster.Peer, now time.Time) {
	had, has := was != nil && was.Takeover.IsAnnounced(), p != nil && p.Takeover.IsAnnounced()
	switch {
	case has && !had:
		c.Logger.Warn("a host is unreachable: this one has taken over its addresses", "event", "address-taken", "host", p.ID, "addrs", p.Takeover.Addrs,
			"silent", now.Sub(p.LastReport).Round(time.Millisecond))
	case had && !has:
		c.Logger.Info("this host has released the addresses of another", "event", "address-returned", "host", was.ID,
			"back", p != nil && p.State == cluster.Alive)
	}
}

func (c *Config) logSync(was, p *cluster.Peer) {
	switch failed := was != nil && was.SyncFailed; {
	case p.SyncFailed && !failed:
		c.Logger.Warn("a peer reports but does not respond to queries, so this host may reset connections that it serves: open its TCP port",
			"peer", p.ID, "at", p.Node)
	case failed && !p.SyncFailed && p.State == cluster.Alive:
		c.Logger.Info("a peer responds to queries again", "peer", p.ID)
	}
}

// firstReportTimeout is how soon after startup each peer in Config.Peers should have reported.
const firstReportTimeout = 10 * time.Second

// logUnheardPeers logs the peers that have not reported since startup.
func (n *router) logUnheardPeers() {
	current := n.current.Load()
	if silent := listUnheard(current.reportTargets(), n.table.Members(time.Now()), network.Prefixes()); len(silent) > 0 {
		n.cfg.Logger.Warn("no reports from some peers: they are not running, their peers lack this host, a firewall blocks their reports, "+
			"the network carries no broadcasts, or this host rejects them (which is logged separately)",
			"event", "peers-unheard", "peers", silent, "open", fmt.Sprintf("UDP port %d, and UDP and TCP port %d", current.ReportPort, current.TunnelPort))
	}
}

// listUnheard returns the targets that no report has come from. It includes a broadcast address only if no
// peer has reported at all.
func listUnheard(targets []netip.AddrPort, members []loadinfo.Member, networks []netip.Prefix) (silent []netip.Addr) {
	members = slices.DeleteFunc(members, func(m loadinfo.Member) bool { return m.Local })
	for _, to := range targets {
		a := to.Addr().Unmap()
		heard := slices.ContainsFunc(members, func(m loadinfo.Member) bool {
			return m.Node.Addr().Unmap() == a || slices.Contains(m.Frontends, a)
		})
		if toAll := network.IsBroadcast(a, networks); !heard && !(toAll && len(members) > 0) {
			silent = append(silent, a)
		}
	}
	return silent
}
