package node

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/loadinfo"
)

// The log gets one line when another host joins, leaves, falls silent, dies, or comes back. If the same
// thing happens to several hosts at once, they share a line. Each line is a difference between two outputs of
// the machine.

// A standing is a host's state as the log tells it.
type standing uint8

const (
	unheard standing = iota
	here
	stopped // its last report said that it was draining
	silent
	dead
	retired
)

// tidings are the transitions that are logged.
var tidings = []struct {
	event, text string
	grave       bool
	to          standing
	from        []standing
}{
	{"host-joined", "a host has joined", false, here, []standing{unheard, stopped, retired}},
	{"host-back", "a host is back", false, here, []standing{silent, dead}},
	{"host-left", "a host has left", false, stopped, []standing{here}},
	{"host-silent", "a host is silent and gets no new connections: its router, the host or the network is down", true, silent, []standing{here}},
	{"host-dead", "a host is dead: connections that it served are reset", true, dead, []standing{here, silent}},
	{"host-retired", "a host is retired: nobody answers at its addresses", false, retired, []standing{here, stopped, silent, dead}},
}

// silentPeriods is how many report periods a host can be quiet before it counts as silent.
const silentPeriods = 3

func (c *Config) standingOf(p *cluster.Peer) standing {
	switch {
	case p == nil:
		return unheard
	case p.State == cluster.Left:
		return retired
	case p.State == cluster.Dead:
		return dead
	case p.Reporting && p.Member.State < loadinfo.Stale && p.Age <= silentPeriods*max(p.Period, c.Period):
		return here
	case p.Reported == loadinfo.Draining:
		return stopped
	}
	return silent
}

// logChanges logs what has happened to other hosts between two outputs.
func (c *Config) logChanges(before, now *cluster.Output) {
	hosts, since := make([][]string, len(tidings)), make([]time.Time, len(tidings))
	for i := range now.Peers {
		p := &now.Peers[i]
		was := before.Peer(p.ID)
		c.logTakeover(was, p, now.Now)
		from, to := c.standingOf(was), c.standingOf(p)
		for j, t := range tidings {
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
	for j, t := range tidings {
		switch {
		case len(hosts[j]) == 0:
		case t.grave:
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
		c.Logger.Warn("a host is missing: this one answers at its addresses", "event", "address-taken", "host", p.ID, "addrs", p.Takeover.Addrs,
			"silent", now.Sub(p.LastReport).Round(time.Millisecond))
	case had && !has:
		c.Logger.Info("this host no longer answers at the addresses of another", "event", "address-returned", "host", was.ID,
			"back", p != nil && p.State == cluster.Alive)
	}
}

func (c *Config) logSync(was, p *cluster.Peer) {
	switch failed := was != nil && was.SyncFailed; {
	case p.SyncFailed && !failed:
		c.Logger.Warn("a peer reports but does not answer queries, so this host may reset connections that it serves: open its TCP port",
			"peer", p.ID, "at", p.Node)
	case failed && !p.SyncFailed && p.State == cluster.Alive:
		c.Logger.Info("a peer answers queries again", "peer", p.ID)
	}
}

// expectedWithin is how soon after startup each peer in Config.Peers should have reported.
const expectedWithin = 10 * time.Second

// missPeers logs the peers that have not reported since startup.
func (n *Node) missPeers() {
	current := n.current.Load()
	if silent := unheardOf(current.targets(), n.board.Members(time.Now()), network.Prefixes()); len(silent) > 0 {
		n.cfg.Logger.Warn("no reports from some peers: they are not running, their peers lack this host, a firewall blocks their reports, "+
			"the network carries no broadcasts, or this host rejects them (which is logged separately)",
			"event", "peers-unheard", "peers", silent, "open", fmt.Sprintf("UDP port %d", current.ReportPort))
	}
}

// unheardOf returns the targets that no report has come from. It includes a broadcast address only if no
// peer has reported at all.
func unheardOf(targets []netip.AddrPort, members []loadinfo.Member, networks []netip.Prefix) (silent []netip.Addr) {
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
