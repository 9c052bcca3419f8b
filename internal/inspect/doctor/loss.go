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

// listBadLinks returns the hosts with several lossy paths, which are most of their paths.
func (t lossTable) listBadLinks() (hosts []string) {
	peers := len(t) - 1
	for _, host := range slices.Sorted(maps.Keys(t)) {
		if len(t[host]) > max(peers/2, 1) {
			hosts = append(hosts, host)
		}
	}
	if t.areMost(hosts) {
		return hosts
	}
	// Two such hosts with a sound path between them share a site, whose link to the others is the bad one.
	hasSoundNeighbour := func(a string) bool {
		return slices.ContainsFunc(hosts, func(b string) bool { return a != b && t[a][b] == 0 })
	}
	return slices.DeleteFunc(slices.Clone(hosts), hasSoundNeighbour)
}

func (t lossTable) areMost(hosts []string) bool { return 2*len(hosts) > len(t) }

// JudgeLoss returns one finding for each host with a bad link, and one for each lossy path that no such host explains.
// If most hosts have bad links, they get a single finding. described has the hosts' descriptions, by ID.
func JudgeLoss(described map[string]Description) []Finding {
	const what = "packet loss"
	var f findings
	table := newLossTable(described)
	badLinks := table.listBadLinks()
	if table.areMost(badLinks) {
		f.add(what, "", "bad", fmt.Sprintf("most paths of %s lose many packets, so the links of these hosts are probably full, "+
			"or else one between them is: on each host, %s", joinSome(badLinks), eligibility.LinkAdvice))
		return f.list
	}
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
	return fmt.Sprintf("%s loses about %d %% of its packets on the paths to %s, so its own link is the likely cause: %s",
		host, sum/len(peers), joinSome(peers), eligibility.LinkAdvice)
}

func describeLossyPath(host, peer string, percent int) string {
	return fmt.Sprintf("the path between %s and %s loses about %d %% of its packets, so new connections avoid it: %s",
		host, peer, percent, eligibility.LossAdvice)
}
