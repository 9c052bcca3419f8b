// Package loadrule has the rules for counting and comparing load. The datapaths, the load reports, the policies and the
// simulator must agree on them.
package loadrule

import (
	"math"
	"time"
)

// NoticeStep returns by how much a count of connections must change before its host sends its subscribers a load
// notice. The step is half of the count's square root, but at least 1, and at least 2 from a count of four on. For
// example, it is 5 at a count of 100. Smaller changes are not worth a notice: counts fluctuate by about their square
// root, and at a busy host most changes by one are undone by the next. So the count in a current notice is wrong by
// less than the step.
func NoticeStep(conns int64) int64 {
	return max(int64(math.Sqrt(float64(max(conns, 0))))/2, min(conns/2, 2), 1)
}

// QueueLimit returns the largest number of waiting connections that is not clearly more than n: a quarter more, plus 2.
// Some connections count as waiting although they cause the server no work, so a small difference does not show that a
// host is busier.
func QueueLimit(n int64) int64 { return n + n/4 + 2 }

// A Load describes a host for a comparison with a peer. Conns counts the connections that are its load, Waiting counts
// those that wait for the server's answer, and Weight is the host's capacity.
type Load struct{ Conns, Waiting, Weight int64 }

// RoomBeforeRelief returns how many more connections a host can get, if all of them wait for the server, before it may
// redirect its clients to a peer. It may do so once two conditions hold: it has clearly more waiting connections than
// the peer, by QueueLimit, and the peer has at most 9/8 of the host's connections. Both comparisons are relative to
// weight, and the peer's weight must not be 0.
func RoomBeforeRelief(host, peer Load) int64 {
	minWaiting := QueueLimit(peer.Waiting)*host.Weight/peer.Weight + 1
	minConns := (8*peer.Conns*host.Weight + 9*peer.Weight - 1) / (9 * peer.Weight) // rounded up
	return max(minWaiting-host.Waiting, minConns-host.Conns, 0)
}

// IsNegligible reports whether the price of a redirect, the time that its detour adds, is too small to matter: less
// than a tenth of the mean wait at the peer that would serve the client.
func IsNegligible(price, wait time.Duration) bool { return wait > 10*price }

// IsSlower reports whether a host's mean wait is clearly longer than a peer's, that is, by more than half the price of
// a redirect to that peer.
func IsSlower(wait, peerWait, price time.Duration) bool { return wait > peerWait+price/2 }

// LANPrice is the price of a redirect to a near peer while both hosts are saturated; package price has the rule. At
// other times that price is 0, and a distant peer's is higher. It is how long a server on such a host may wait for a
// processor, a time slice or two. The server works off so short a queue before a redirect could help.
const LANPrice = 6 * time.Millisecond

// RoomForBrief returns how many more open connections a host may get before LANPrice must stop keeping its clients from
// a near peer. That point is reached when two conditions hold. The host has more connections than arrive in 50 ms at
// the given rate per second, so they cannot all be brief. And it has clearly more than the peer, relative to weight;
// the peer's weight must not be 0.
//
// Below 100 arrivals a second there is no limit. A near peer's price is then not due to brief connections, but has
// another reason: for example, the program has set it.
func RoomForBrief(host, peer Load, rate float64) int {
	const minRate = 100
	const briefLife = 50 * time.Millisecond
	if Finite(rate) < minRate {
		return math.MaxInt32
	}
	brief := int64(min(rate*briefLife.Seconds(), math.MaxInt32))
	asAtPeer := QueueLimit(peer.Conns * host.Weight / peer.Weight)
	return int(min(max(brief, asAtPeer)-host.Conns, math.MaxInt32))
}

// IsLANPrice reports whether a price is above 0 and at most LANPrice, so that only a near peer can have it.
func IsLANPrice(price time.Duration) bool { return price > 0 && price <= LANPrice }
