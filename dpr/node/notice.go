package node

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// The log gets one line when another host joins, leaves, falls silent, dies, or comes back. If the same
// thing happens to several hosts at once, they share a line.

// A standing is a host's state as it was last logged.
type standing uint8

const (
	unheard standing = iota
	here
	left
	silent
	dead
)

// tidings are the transitions that are logged.
var tidings = []struct {
	event, text string
	grave       bool
	to          standing
	from        []standing
}{
	{"host-joined", "a host has joined", false, here, []standing{unheard, left}},
	{"host-back", "a host is back", false, here, []standing{silent, dead}},
	{"host-left", "a host has left", false, left, []standing{here, silent}},
	{"host-silent", "a host is silent and gets no new connections: its router, the host or the network is down", true, silent, []standing{here}},
	{"host-dead", "a host is dead: connections that it served are reset", true, dead, []standing{here, silent}},
}

// silentPeriods is how many report periods a host can be quiet before it counts as silent.
const silentPeriods = 3

// notices logs what happens to other hosts.
type notices struct {
	signs  *signs
	period time.Duration
	log    *slog.Logger
	told   map[string]standing // the last logged standing of each host
}

// standingOf returns a host's current standing, which is unheard if it was never up. A host counts as
// having left if its last report said that it was draining.
func (n *notices) standingOf(m *loadinfo.Member, was standing) standing {
	quiet := m.Age > silentPeriods*max(m.Period, n.period)
	switch {
	case was != unheard && n.signs.dead(m.ID):
		return dead
	case m.State != loadinfo.Down && m.State != loadinfo.Stale && !quiet:
		return here
	case was == here && m.Reported == loadinfo.Draining:
		return left
	case was == here && quiet:
		return silent
	}
	return was
}

// update logs changes in the standing of other hosts.
func (n *notices) update(members []loadinfo.Member, now time.Time) {
	next, news := make(map[string]standing, len(members)), make(map[standing][]loadinfo.Member)
	for _, m := range members {
		if m.Local {
			continue
		}
		next[m.ID] = n.standingOf(&m, n.told[m.ID])
		if next[m.ID] != n.told[m.ID] {
			news[next[m.ID]] = append(news[next[m.ID]], m)
		}
	}
	for _, t := range tidings {
		var hosts []string
		var oldest time.Duration
		for _, m := range news[t.to] {
			if slices.Contains(t.from, n.told[m.ID]) {
				hosts, oldest = append(hosts, m.ID), max(oldest, m.Age)
			}
		}
		switch {
		case len(hosts) == 0:
		case t.grave:
			n.log.Warn(t.text, "event", t.event, "hosts", hosts, "since", now.Add(-oldest).Format(time.TimeOnly))
		default:
			n.log.Info(t.text, "event", t.event, "hosts", hosts)
		}
	}
	n.told = next
}

// expectedWithin is how soon after startup each peer in Config.Report should have reported.
const expectedWithin = 10 * time.Second

// missPeers logs the peers that have not reported since startup.
func (n *Node) missPeers() {
	current := n.current.Load()
	if silent := unheardOf(current.targets(), n.board.Members(time.Now()), interfacePrefixes()); len(silent) > 0 {
		n.cfg.Logger.Warn("no reports from some peers: they are not running, a firewall blocks their reports, or this host rejects them (which is logged separately)",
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
			return m.Node.Addr().Unmap() == a || slices.Contains(m.Dialled, a)
		})
		if toAll := isBroadcast(a, networks); !heard && !(toAll && len(members) > 0) {
			silent = append(silent, a)
		}
	}
	return silent
}

// isBroadcast reports whether a is a broadcast address on one of the networks.
func isBroadcast(a netip.Addr, networks []netip.Prefix) bool {
	if !a.Is4() {
		return false
	}
	host := binary.BigEndian.Uint32(a.AsSlice())
	return ^host == 0 || slices.ContainsFunc(networks, func(p netip.Prefix) bool {
		return p.Contains(a) && p.Bits() < 31 && ^host<<p.Bits() == 0
	})
}

// interfacePrefixes returns the networks that this host is on.
func interfacePrefixes() (list []netip.Prefix) {
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			list = append(list, p)
		}
	}
	return list
}
