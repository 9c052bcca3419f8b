package policies

import "sync/atomic"

// A pacer spaces the connections of one host, by the generic cell rate algorithm of ITU-T I.371. It outlasts the
// pickers. Its clock counts picks, not time, so it limits the host's share of the clients at any rate.
type pacer struct {
	next atomic.Int64 // when the host's next connection is due
}

// pickUnits is how far a pacer's clock advances with each pick. An interval need not be a whole number of picks.
const pickUnits = 1 << 16

// A pace is the limit that one picker puts on a host. The zero pace has no pacer, and must not be used.
type pace struct {
	pacer    *pacer
	interval int64 // the time between two of the host's connections, on the pacer's clock
	burst    int64 // how many connections the host may get in a row
}

// limitTo returns the pace at which the host gets a share of the picks.
func (p *pacer) limitTo(share float64, burst int64) pace {
	return pace{pacer: p, interval: int64(pickUnits / share), burst: burst}
}

// take counts a connection, if the pace allows it. It refuses if another goroutine counts one at the same moment.
func (p pace) take(at int64) bool {
	due := p.pacer.next.Load()
	return due <= p.horizon(at) && p.pacer.next.CompareAndSwap(due, max(due, at)+p.interval)
}

// horizon returns the latest due time of a connection that the host may already get.
func (p pace) horizon(at int64) int64 { return at + (p.burst-1)*p.interval }
