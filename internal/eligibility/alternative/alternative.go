// Package alternative chooses a host for a connection that cannot go to the policy's first choice. The engine and the
// dialer share it. Its functions take and return indexes into a snapshot's Hosts, and -1 stands for no host.
package alternative

import (
	"cmp"

	"github.com/carom-dpr/carom/internal/balance/hashing"
	"github.com/carom-dpr/carom/lb"
)

// One in TrialShare new flows is sent over an ejected path, to test whether that has recovered. The share is small,
// since the client fails or waits for seconds if the path is still broken. The number is a prime, so that the test
// does not always hit the same one of several clients that connect in turn.
const TrialShare = 101

// maxPicks is how often Choose asks the policy again, while that keeps choosing hosts which are no candidates.
const maxPicks = 3

// Choose asks the policy again, by pick. If that names no candidate, it returns the Best.
func Choose(s *lb.Snapshot, flow lb.Flow, pick func(lb.Flow) int, isCandidate func(int) bool) int {
	for range maxPicks {
		flow.Conn = flow.Conn*hashing.Gamma + 1 // a new flow hash, from which most policies derive their random numbers
		if host := pick(flow); host >= 0 && isCandidate(host) {
			return host
		}
	}
	return Best(s, isCandidate)
}

// Best returns the least loaded candidate, but a more distant one only if the nearer one is so busy that the detour pays.
func Best(s *lb.Snapshot, isCandidate func(int) bool) int {
	best := -1
	for i := range s.Hosts {
		if !isCandidate(i) {
			continue
		}
		if best < 0 || isBetter(&s.Hosts[i], &s.Hosts[best]) {
			best = i
		}
	}
	return best
}

// isBetter reports whether host should get a flow rather than other. If one of the two is farther from this host, it
// wins only when the nearer one is so busy that waiting there takes longer than the detour (spillover). Otherwise the
// less loaded one wins.
func isBetter(host, other *lb.Host) bool {
	switch {
	case host.IsFartherThan(other):
		return other.RoomBeforeSpillover(host) == 0
	case other.IsFartherThan(host):
		return host.RoomBeforeSpillover(other) > 0
	}
	return isLessLoaded(host, other)
}

// isLessLoaded reports whether host, with one more connection, would have fewer connections for its weight than other
// would. The active connections decide, if their number is known for both hosts. The open connections decide otherwise,
// and break a tie. If those are level, too, the local host wins.
func isLessLoaded(host, other *lb.Host) bool {
	compare := func(conns, otherConns int64) int {
		// Both sides are multiplied by both weights, so that nothing is divided.
		return cmp.Compare((conns+1)*int64(other.Weight), (otherConns+1)*int64(host.Weight))
	}
	order := compare(host.Open(), other.Open())
	active, isKnown := host.Active()
	otherActive, isOtherKnown := other.Active()
	// The active connections are not compared if both hosts have none, since the host with more weight would always win.
	if isKnown && isOtherKnown && active+otherActive > 0 {
		order = cmp.Or(compare(active, otherActive), order)
	}
	if order == 0 {
		return host.IsLocal()
	}
	return order < 0
}
