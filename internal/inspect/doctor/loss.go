package doctor

import (
	"fmt"
	"maps"
	"slices"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/inspect/status"
)

// listLoss returns the loss in percent for each peer whose paths are lossy.
func listLoss(s *status.Status) map[string]int {
	byPeer := make(map[string]int)
	for id, paths := range s.Paths {
		if slices.Contains(s.PresumedUnreachable, id) || slices.Contains(s.PresumedDead, id) {
			continue // its loss is out of date
		}
		for _, p := range paths {
			if p.Loss > 0 {
				byPeer[id] = p.Loss
			}
		}
	}
	return byPeer
}

// A lossTable has an entry for each host, with the loss in percent on each of its lossy paths, by peer.
type lossTable map[string]map[string]int

// newLossTable gives both ends of a path the higher of the losses that they have measured.
func newLossTable(described map[string]Description) lossTable {
	t := make(lossTable)
	for host := range described {
		t[host] = make(map[string]int)
	}
	for host, d := range described {
		for peer, percent := range d.Loss {
			if t[peer] == nil {
				t[peer] = make(map[string]int)
			}
			t[host][peer] = max(t[host][peer], percent)
			t[peer][host] = t[host][peer]
		}
	}
	return t
}

// listBadLinks returns the hosts that stand out because most of their paths are lossy.
func (t lossTable) listBadLinks() (hosts []string) {
	peers := len(t) - 1
	for _, host := range slices.Sorted(maps.Keys(t)) {
		if 2*len(t[host]) > peers {
			hosts = append(hosts, host)
		}
	}
	if areMost := 2*len(hosts) > len(t); areMost {
		return nil
	}
	// Two such hosts with a sound path between them share a site, whose link to the others is the bad one.
	hasSoundNeighbour := func(a string) bool {
		return slices.ContainsFunc(hosts, func(b string) bool { return a != b && t[a][b] == 0 })
	}
	return slices.DeleteFunc(slices.Clone(hosts), hasSoundNeighbour)
}

// JudgeLoss returns one finding for each host with a bad link, and one for each lossy path that no such host explains.
// described has the hosts' descriptions, by ID.
func JudgeLoss(described map[string]Description) []Finding {
	const what = "packet loss"
	var f findings
	table := newLossTable(described)
	badLinks := table.listBadLinks()
	for _, host := range slices.Sorted(maps.Keys(table)) {
		if slices.Contains(badLinks, host) {
			f.add(what, "", "bad", describeBadLink(host, table[host]))
			continue
		}
		for _, peer := range slices.Sorted(maps.Keys(table[host])) {
			if host < peer && !slices.Contains(badLinks, peer) {
				f.add(what, "", "bad", describeLossyPath(host, peer, table[host][peer]))
			}
		}
	}
	if len(f.list) == 0 && len(table) > 1 {
		f.add(what, "", "ok", "")
	}
	return f.list
}

func describeBadLink(host string, lossByPeer map[string]int) string {
	var peers []string
	sum := 0
	for peer, percent := range lossByPeer {
		peers = append(peers, peer)
		sum += percent
	}
	return fmt.Sprintf("%s loses about %d %% of its packets on the paths to %s, so new connections avoid it: "+
		"look for errors and drops on its interface (ip -s link), for a bad cable or switch port, and for a flood or a full link there",
		host, sum/len(peers), joinSome(peers))
}

func describeLossyPath(host, peer string, percent int) string {
	return fmt.Sprintf("the path between %s and %s loses about %d %% of its packets, so new connections avoid it: %s",
		host, peer, percent, eligibility.LossAdvice)
}
