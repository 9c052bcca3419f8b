// Package queuerule says when one host's queue of waiting requests is clearly longer than another's. The default policy
// and the rule for spillover must agree on that.
package queuerule

// Limit returns the longest queue that is not clearly longer than one of n. Some connections wait without costing
// anything, so a small difference is no evidence.
func Limit(n int64) int64 { return n + n/4 + 2 }

// A Load has a host's two measures of load, and its weight.
type Load struct{ Conns, Waiting, Weight int64 }

// RoomBeforeRelief returns how many more waiting connections a host can get until a peer may relieve it. That is so once
// the host's queue is clearly longer than the peer's, and the peer has at most 9/8 of the host's connections. Both
// count relative to weight, and the peer's weight must not be 0.
func RoomBeforeRelief(host, peer Load) int64 {
	minWaiting := Limit(peer.Waiting)*host.Weight/peer.Weight + 1
	minConns := (8*peer.Conns*host.Weight + 9*peer.Weight - 1) / (9 * peer.Weight) // rounded up
	return max(minWaiting-host.Waiting, minConns-host.Conns, 0)
}
