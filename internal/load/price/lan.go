package price

import (
	"time"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// This file decides when near hosts have a price for each other, loadrule.LANPrice. What a redirect on a LAN costs is
// processor time, about as much as a static page takes. That is free while a processor is idle, and negligible beside
// costly requests. So each host reports whether it is saturated: its processors are fully used, and very many clients
// dial it. A peer has the price while both hosts say so.
//
// Example: h1 and h2 serve static pages.
//
//	2,000 clients a second dial each host, which is half idle    no price: h1 redirects whenever h2 has less load
//	so many dial each host that its processors are full          both keep their clients
//	as many dial only h1                                         no price, since h2 is not saturated
//
// A container's quota counts in place of the processors. The price begins and ends within about half a second, and
// hosts that have it for each other exchange no load notices. It applies only to TCP services without persistence, slow
// start or a load of the program's own, and only to the policies of AppliesOnLAN.

const (
	// fullShare is the share of their time from which on processors count as fully used.
	fullShare = 0.9
	// busyRate is how many clients must dial a host in a second, for each of its processors, for their redirects to
	// take a noticeable share of the processors' time.
	busyRate = 300
	// leeway lowers both limits while a host is saturated, so that the time which the price saves does not end it.
	leeway = 0.8

	// MinReadSpan is the shortest time between two readings of a Saturation. Linux counts processor time in steps of 10 ms.
	MinReadSpan = 200 * time.Millisecond
)

// AppliesOnLAN reports whether a policy's snapshots may give near peers the LAN price. That is so only for the built-in
// policies that compare the counts of brief connections. Any other policy has its own reasons to redirect. And a
// program's own policy might take every peer with a price for a distant one.
func AppliesOnLAN(policy lb.Policy) bool {
	switch p := policy.(type) {
	case policies.LeastConnections:
		return !p.CountOpen
	case policies.PowerOfD:
		return true
	}
	return false
}

// A Saturation decides whether the clients of one TCP service saturate this host. The zero Saturation is ready to use.
type Saturation struct {
	readAt  time.Time
	dialled uint64 // at readAt
	isOn    bool
}

// Read reports whether the host was saturated since the last reading. dialled counts all clients that have dialled the
// host so far. processors returns how many processors were in use since its last call, and how many there are, or
// zeros. Read calls it only if the clients are many, so an idle router measures nothing.
func (s *Saturation) Read(dialled uint64, now time.Time, processors func() (used, capacity float64)) bool {
	// The first count may include an earlier router's clients, but it is divided by the time since the year 1.
	rate := float64(dialled-min(s.dialled, dialled)) / now.Sub(s.readAt).Seconds()
	limit := 1.0
	if s.isOn {
		limit = leeway
	}
	*s = Saturation{readAt: now, dialled: dialled}
	if rate >= limit*busyRate {
		used, capacity := processors()
		s.isOn = used > limit*fullShare*capacity && rate >= limit*busyRate*capacity
	}
	return s.isOn
}
