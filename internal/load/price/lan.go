package price

import (
	"time"

	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A host that has the price keeps it within these limits. To get it, the host must be twice as far inside them.
const (
	// busyRate is how many clients must dial a host in a second for its redirects to cost a noticeable share of a processor.
	busyRate = 300
	// briefWait is the longest mean wait of brief connections.
	briefWait = 10 * time.Millisecond
	// briefLife is their longest mean lifetime. It is mostly the client's: a few round trips, or the turn of a busy benchmark.
	briefLife = 100 * time.Millisecond
	// fewIdle is how many idle or lasting connections need not be spread.
	fewIdle = 16
	// shortQueue is the queue below which a slower host needs no peer.
	shortQueue = 2
	// evenExcess is by how much of its share a host may be dialled more often than that, if DNS is even.
	evenExcess = 0.6
	// equalExcess is by how many times its peers' mean wait that of an equal host may be longer. They come from few samples.
	equalExcess = 2
)

// chanceExcess is by how much more often a host that needs no peer may be dialled than it serves, while none has the price.
const chanceExcess = 0.15

const (
	// minReadSpan is the shortest time over which a LAN takes the rate of clients.
	minReadSpan = 200 * time.Millisecond
	// overloadProof is how long a host must seem overloaded before the price ends. The peers' reports are about so old, so at
	// the start of a surge each host seems to have all the clients.
	overloadProof = 1200 * time.Millisecond
	// shortProof is how long any other finding against the price must last. One reading may be chance, as at the start of a
	// surge, when the rate is still low.
	shortProof = 2 * minReadSpan
	// holdTime is how long a finding lasts, so that it outlasts a pause of the clients, and the price does not flap.
	holdTime = 10 * time.Second
)

// A LAN decides whether a redirect to a near peer has a price, for one TCP service of one host.
//
// A redirect takes about as much processor time as a static page, and the counts of connections that last a few
// milliseconds are noise. So a host that is dialled by many brief connections keeps them, and its peers get only the
// spillover. But a host that needs its peers all the time has no price, since it would pay for it with a standing queue.
//
// The zero LAN is ready. Its times are on any one clock. Only one goroutine may use it at a time.
type LAN struct {
	wasRead bool
	readAt  time.Duration
	counted Clients // at readAt

	isPriced   bool
	busyUntil  time.Duration // the price ends then, unless many clients come
	servedRate float64       // how many it served in a second while they came

	lasting, overloaded streak
	barredUntil         time.Duration // there is no price before then
}

// A streak measures for how long something has been true at each reading.
type streak struct {
	isOn  bool
	since time.Duration
}

// add records a reading, and reports whether all have been true for a time.
func (s *streak) add(isOn bool, now, proof time.Duration) bool {
	if !s.isOn {
		s.since = now
	}
	s.isOn = isOn
	return isOn && now-s.since >= proof
}

// AppliesOnLAN reports whether a policy gets prices on a LAN. Only those that compare the counts of brief connections do.
// Any other has its own reasons to redirect, and a program's policy may take each peer with a price for a distant one.
func AppliesOnLAN(policy lb.Policy) bool {
	switch p := policy.(type) {
	case policies.LeastConnections:
		return !p.CountOpen
	case policies.PowerOfD:
		return true
	}
	return false
}

// Clients has the counts of this host that no snapshot has.
type Clients struct {
	Dialled    uint64 // all that have ever dialled it
	Served     uint64 // all that it has ever begun to serve, whichever host they dialled
	Handshakes int64  // those of its open connections that are not established
}

// SetPrices raises the price of each peer in a snapshot to loadrule.LANPrice, if the time has come for that. Call it with
// each snapshot, at least twice a second, once its flags and Feeds are complete.
func (l *LAN) SetPrices(snap *lb.Snapshot, clients Clients, now time.Duration) {
	self := snap.Self()
	if self < 0 {
		return
	}
	own := &snap.Hosts[self]
	if !l.wasRead { // The count may be inherited from an earlier process.
		*l = LAN{wasRead: true, readAt: now, counted: clients, barredUntil: now}
	}
	if elapsed := now - l.readAt; elapsed >= minReadSpan {
		rateOf := func(count, former uint64) float64 { return float64(count-min(former, count)) / elapsed.Seconds() }
		l.judge(snap, own, now, reading{
			dialled:     rateOf(clients.Dialled, l.counted.Dialled),
			served:      rateOf(clients.Served, l.counted.Served),
			established: own.Open() - clients.Handshakes,
		})
		l.readAt = now
		l.counted = clients
	}
	if !l.isPriced || !own.Eligible() {
		return
	}
	// The rate turns a queue into a delay. It fades in a pause, after which the host is as quick as it was.
	own.Rate = max(own.Rate, l.servedRate)
	for i := range snap.Hosts {
		if h := &snap.Hosts[i]; i != self {
			h.Price = max(h.Price, loadrule.LANPrice)
		}
	}
}

// A reading has this host's own figures, which are newer than those of a snapshot.
type reading struct {
	dialled, served float64 // clients in a second, since the last reading
	established     int64
}

// judge updates isPriced.
func (l *LAN) judge(snap *lb.Snapshot, own *lb.Host, now time.Duration, r reading) {
	rate := r.dialled
	leeway := 0.5
	if l.isPriced {
		leeway = 1
	}
	isBusy := leeway*rate >= busyRate
	if isBusy {
		const fade = 0.9 // The last reading of a surge covers only a part of its time.
		l.servedRate = max(r.served, fade*l.servedRate)
		l.busyUntil = now + holdTime
	} else if now >= l.busyUntil {
		l.servedRate = 0
	}

	// The handshakes that clients give up at the end of a surge count as open for another second.
	areLasting := l.lasting.add(r.established > 0 && !hasBriefConns(own, rate, leeway), now, shortProof)
	isClearlyOverloaded := compareWithPeers(snap, own, rate, 1) != overload{}
	needsPeers := l.overloaded.add(isBusy && isClearlyOverloaded, now, overloadProof)

	// The clients of a host that has become slow come seldom, since they wait for it. Without the price they are many
	// again. But a few connections that are left open in a pause say nothing about the next surge.
	waiting, _ := own.Waiting()
	hasSlowedDown := areLasting && waiting > 0 && now < l.busyUntil
	if needsPeers || hasSlowedDown {
		l.barredUntil = now + holdTime
	}

	// A host that spreads its clients has only a part of their connections, however long these last.
	servesBriefly := hasBriefConns(own, min(rate, l.servedRate), leeway)
	signs := compareWithPeers(snap, own, rate, leeway)
	// If the host's redirects and those of its peers cancel out, DNS is even. That shows a second before their reports do.
	// But peers that have the price redirect nobody, so a host that comes late needs the reports.
	if redirectsCancelOut := rate <= (1+chanceExcess)*r.served; redirectsCancelOut {
		signs.isFavoured = false
	}
	mayBegin := isBusy && servesBriefly && signs == overload{}
	mustEnd := areLasting || now >= l.busyUntil || now < l.barredUntil
	switch {
	case mustEnd:
		l.isPriced = false
	case mayBegin:
		l.isPriced = true
	}
}

// hasBriefConns reports whether nearly all connections are brief, of a host that gets them at a rate. leeway scales the limits.
func hasBriefConns(own *lb.Host, rate, leeway float64) bool {
	return own.MeanWait.Seconds() <= leeway*briefWait.Seconds() &&
		float64(own.Open()) <= leeway*rate*briefLife.Seconds() &&
		float64(own.Feed.Idle.Load()) <= leeway*fewIdle
}

// An overload has the signs that a host needs its peers all the time. One is enough.
type overload struct {
	// isFavoured says that it gets more than its share of the clients. Its uplink may then be full, and no queue shows that.
	// The host is dialled as often when it redirects, so dropping the price does not bring it back.
	isFavoured     bool
	isSlower       bool
	hasMoreLasting bool
}

// compareWithPeers finds the overload of a host that is dialled at a rate. leeway scales the limits.
func compareWithPeers(snap *lb.Snapshot, own *lb.Host, rate, leeway float64) (signs overload) {
	var peers, weight, served, open, waits float64
	for i := range snap.Hosts {
		if h := &snap.Hosts[i]; h != own && h.Eligible() && h.Price <= loadrule.LANPrice {
			peers++
			weight += float64(h.Weight)
			served += h.Rate
			open += float64(h.Open())
			waits += h.MeanWait.Seconds()
		}
	}
	if peers == 0 {
		return signs
	}
	share := (served + own.Rate) * float64(own.Weight) / (weight + float64(own.Weight))
	signs.isFavoured = rate > (1+leeway*evenExcess)*share

	wait := own.MeanWait.Seconds()
	signs.isSlower = wait > (1+leeway*equalExcess)*waits/peers && rate*wait >= leeway*shortQueue

	// Downloads and busy WebSockets are neither idle nor waiting, and among many pages they hardly raise the mean lifetime.
	waiting, _ := own.Waiting()
	signs.hasMoreLasting = float64(own.Open()-waiting) > fewIdle+(1+leeway)*open*float64(own.Weight)/weight
	return signs
}
