// Package loadrule has the rules for counting and comparing load. The datapaths, the load reports, the policies and the
// simulator must agree on them.
package loadrule

import (
	"math"
	"time"
)

// NoticeStep returns by how much a count must change before its host pushes it: half of its square root, but at
// least 1, and from a count of four on at least 2. Counts fluctuate by about their square root, and at a busy host
// most changes of one are undone by the next. A fresh count is wrong by less than this.
func NoticeStep(conns int64) int64 {
	return max(int64(math.Sqrt(float64(max(conns, 0))))/2, min(conns/2, 2), 1)
}

// QueueLimit returns the longest queue that is not clearly longer than one of n. Some connections wait without costing
// anything, so a small difference is no evidence.
func QueueLimit(n int64) int64 { return n + n/4 + 2 }

// A Load has the connections that count as a host's load, those that wait, and its weight.
type Load struct{ Conns, Waiting, Weight int64 }

// RoomBeforeRelief returns how many more waiting connections a host can get until a peer may relieve it. That is so once
// the host's queue is clearly longer than the peer's, and the peer has at most 9/8 of the host's connections. Both
// count relative to weight, and the peer's weight must not be 0.
func RoomBeforeRelief(host, peer Load) int64 {
	minWaiting := QueueLimit(peer.Waiting)*host.Weight/peer.Weight + 1
	minConns := (8*peer.Conns*host.Weight + 9*peer.Weight - 1) / (9 * peer.Weight) // rounded up
	return max(minWaiting-host.Waiting, minConns-host.Conns, 0)
}

// IsNegligible reports whether the price of a detour does not matter beside the mean wait at its end.
func IsNegligible(price, wait time.Duration) bool { return wait > 10*price }

// IsSlower reports whether a host's mean wait is clearly longer than that of a peer with a price.
func IsSlower(wait, peerWait, price time.Duration) bool { return wait > peerWait+price/2 }

// LANPrice is the price of a redirect to a near peer, where it has one; see price.LAN. A distant peer's is higher.
const LANPrice = 3 * time.Millisecond

// RoomForBrief returns how many more connections a host may have, before they cannot all be brief ones that arrive at a
// rate, and are clearly more than a near peer has for its weight, which must not be 0.
// With few arrivals there is no limit, since a price on a LAN then has another reason, such as a program's own.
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

// SchedulingDelay is how long a server on a busy host may wait for a processor: a time slice or two.
const SchedulingDelay = 6 * time.Millisecond

// AnswerAtOnce reports whether the servers of two hosts do, by their mean waits. Such a server gets a queue whenever it
// waits for a processor, and is rid of it before a peer could help. The peer's wait counts, too, since a host's own
// rises late in a surge.
func AnswerAtOnce(wait, peerWait time.Duration) bool {
	return max(wait, peerWait) < 750*time.Microsecond
}

// IsLANPrice reports whether a price is that of a near peer.
func IsLANPrice(price time.Duration) bool { return price > 0 && price <= LANPrice }
