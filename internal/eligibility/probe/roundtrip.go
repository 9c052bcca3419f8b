package probe

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/price"
)

// This file estimates the round-trip time (RTT) to each peer from the replies to probes. Those replies come from routers,
// and a router that starts or lacks processor time replies late: on a busy LAN, by up to 50 ms. Two things tell such a
// delay from distance. The delay only ever adds to the RTT, so the least of many samples counts. And the delay scatters,
// while a distance gives the same time again and again.
//
// So a peer is near until it has proved to be far, and one quick reply makes it near again.
// A full uplink delays all probes alike, as a distance does. But no queue makes a round trip shorter, so that one reply
// keeps the peer near for a day.
//
// Proving that a peer is far takes seconds. Meanwhile clients are redirected there without need, and persistence keeps
// them there. So the cluster's state machine remembers the decision while the peer is away. The next router inherits it
// if pinned state stays behind.
//
// While a large cluster starts, its routers may not reply quickly even once. But hosts that meet also call each other, and
// the TCP handshake of that call needs only their kernels. So a quick handshake is a new peer's first sample. Like any
// other, it counts until maxSamples have followed. It never overrules a decision, since a proxy nearby may have
// answered it.
//
// Limit: if this host's link is full from the time that it first meets a peer, that peer counts as far, and gets few
// clients, until the first quick reply. A fair queue on the interface prevents that, and price=ignore makes it
// harmless.

const (
	// MaxRoundTrip is the longest round-trip time between two hosts for which all deadlines hold.
	MaxRoundTrip = 300 * time.Millisecond
	// nearFor is how long a peer counts as near, at least, after a reply that took less than price.FarRoundTrip.
	// Further quick replies extend that time at most once in nearRenewal, since each change is saved for the next
	// router.
	nearFor     = 24 * time.Hour
	nearRenewal = time.Hour

	// maxSamples is how many of the latest samples count. If all of them are long, the peer is far, however they scatter.
	maxSamples = 32
	// A peer with steady round-trip times is found far after only minSamples. The times are steady if minAgreeing of
	// the samples are about the same as the least.
	minSamples  = 12
	minAgreeing = 4
	// Probes that are sent within sampleSpacing meet the same lateness, so they give only one sample.
	sampleSpacing = fastProbeInterval / 2
	// resolution is the least difference between two round-trip times that matters.
	resolution = 200 * time.Microsecond
	// deadlineSlack is a round-trip time for which every deadline has room without being extended. So Distance.recent
	// is kept only in steps of this size.
	deadlineSlack = 50 * time.Millisecond
)

// A Distance says how far a peer is.
type Distance struct {
	// RoundTrip is about the least time that packets have lately taken to the peer and back.
	RoundTrip time.Duration
	// IsFar says that the peer has proved to be so far that redirects have a price.
	IsFar bool
	// NearUntil is until when the peer cannot count as far, because it has replied quickly to a probe.
	NearUntil time.Time `json:"-"`

	recent time.Duration // what the last probes have taken, rounded down to a multiple of deadlineSlack
}

// WithoutNoise returns the Distance with a RoundTrip of 0 if the peer is near. A near peer's round trip consists mostly of
// the delays of the two routers. If they set up their peers again whenever it changes, that work would add to the delays.
func (d Distance) WithoutNoise() Distance {
	if !d.IsFar {
		d.RoundTrip = 0
	}
	return d
}

// Allowance returns the round-trip time that a deadline must allow: RoundTrip, or what the last two probes have taken,
// rounded down, if that is longer. If the route becomes longer, RoundTrip follows only after many probes. A deadline
// cannot wait for that, and a deadline that is too long does little harm.
func (d Distance) Allowance() time.Duration { return max(d.RoundTrip, d.recent) }

// A distanceFilter finds the Distance of one peer, from the probes of all its paths.
type distanceFilter struct {
	Distance
	samples  []time.Duration // the oldest first
	lastSent time.Time       // when the probe of the latest sample was sent
}

// add records a probe's round-trip time as a sample, and reports whether it has updated the Distance. Small changes
// leave the Distance as it is. A reply that has taken probeInterval or longer is ignored.
func (f *distanceFilter) add(sent, received time.Time) (hasChanged bool) {
	took := received.Sub(sent)
	if took >= probeInterval {
		return false // a router has hung, and now replies to many old probes at once
	}
	isFirst := len(f.samples) == 0
	if !isFirst && sent.Sub(f.lastSent) < sampleSpacing {
		latest := &f.samples[len(f.samples)-1]
		*latest = min(*latest, took)
	} else {
		if len(f.samples) == maxSamples {
			f.samples = slices.Delete(f.samples, 0, 1)
		}
		f.samples = append(f.samples, took)
		f.lastSent = sent
	}

	least := slices.Min(f.samples)
	found := Distance{RoundTrip: least, NearUntil: f.NearUntil, recent: f.findRecent()}
	renewsNear := took < price.FarRoundTrip && f.NearUntil.Sub(sent) < nearFor
	if renewsNear {
		found.NearUntil = sent.Add(nearFor + nearRenewal)
	}
	found.IsFar = !sent.Before(found.NearUntil) && f.judge(least)
	isAboutTheSame := !renewsNear && found.IsFar == f.IsFar && agree(least, f.RoundTrip) && agree(found.Allowance(), f.Allowance())
	if !isFirst && isAboutTheSame {
		return false // a change may make the node set up its peers again
	}
	f.Distance = found
	return true
}

// findRecent returns the new value for Distance.recent. It takes the lesser of the last two samples, so that a single
// late reply changes nothing.
func (f *distanceFilter) findRecent() time.Duration {
	lastTwo := f.samples[max(len(f.samples)-2, 0):]
	took := min(slices.Min(lastTwo), MaxRoundTrip)
	if (took - f.recent).Abs() < deadlineSlack/2 {
		return f.recent // or a path near a multiple would flap
	}
	return took.Truncate(deadlineSlack)
}

// judge reports whether a peer is far, given its least sample. It is for a peer that no quick reply keeps near. A peer
// that is far already stays far.
func (f *distanceFilter) judge(least time.Duration) (isFar bool) {
	if f.IsFar {
		return true
	}
	if least < price.FarRoundTrip || len(f.samples) < minSamples {
		return false
	}
	agreeing := 0
	for _, sample := range f.samples {
		if agree(sample, least) {
			agreeing++
		}
	}
	return agreeing >= minAgreeing || len(f.samples) == maxSamples
}

// agree reports whether two round-trip times are about the same.
func agree(a, b time.Duration) bool { return (a - b).Abs() <= resolution+min(a, b)/16 }

// needsSamples reports whether the peer needs extra probes for its round-trip time. That is so while all its samples
// are long, but it counts neither as far nor as known to be near. It is also so while a far peer has fewer than
// minSamples.
func (f *distanceFilter) needsSamples() bool {
	if f.IsFar {
		return len(f.samples) < minSamples // the decision is inherited, and the first replies may be late
	}
	isKnownNear := f.lastSent.Before(f.NearUntil)
	return !isKnownNear && len(f.samples) > 0 && slices.Min(f.samples) >= price.FarRoundTrip
}

// sendTimes remembers when the latest probes of a path were sent, by their source ports. Sequence numbers would not do,
// since they stay the same from round to round: a late reply would pass for a quick reply to the next probe.
type sendTimes [64]sendTime

type sendTime struct {
	port uint16
	at   time.Time
}

// slotOf returns the entry for a probe's source port. The port's lowest two bits hold the mode, and the higher bits
// number the probes.
func (t *sendTimes) slotOf(port uint16) *sendTime { return &t[int(port>>2)%len(t)] }

// timeReply takes a sample from the reply to the probe that was sent from a port.
func (p *pathTable) timeReply(x *probedPath, port uint16, now time.Time) {
	sent := x.sent.slotOf(port)
	if sent.port != port {
		return
	}
	wasFar := x.distance.IsFar
	if x.distance.add(sent.at, now) {
		p.retimed = true
	}
	if x.distance.IsFar != wasFar {
		p.outdated = true
	}
}

// filterOf returns the filter that the paths to a peer share, or a new one if there is no path yet.
func (p *pathTable) filterOf(to *probeTarget) *distanceFilter {
	for key, x := range p.paths {
		if key.peer == to.key.peer {
			return x.distance
		}
	}
	f := &distanceFilter{Distance: Distance{IsFar: to.wasFar, NearUntil: to.nearUntil}}
	wasHandshakeQuick := 0 < to.handshake && to.handshake < price.FarRoundTrip*4/5 // clearly below the threshold
	if wasHandshakeQuick && !to.wasFar {
		f.samples = []time.Duration{to.handshake}
		f.RoundTrip = to.handshake
	}
	return f
}

// RecordHandshake records how long the kernel's TCP handshake with a peer's node address has taken; 0 means unknown.
func (p *Prober) RecordHandshake(node netip.AddrPort, took time.Duration) {
	p.handshakes.Store(node, took)
}

// takeHandshake returns and forgets what RecordHandshake has recorded for an address, or returns 0.
func (p *Prober) takeHandshake(node netip.AddrPort) time.Duration {
	recorded, _ := p.handshakes.LoadAndDelete(node)
	took, _ := recorded.(time.Duration)
	return took
}

// needsTiming reports whether a path gets further probes between its rounds, which only measure the round trip. They
// shorten the time in which a far peer counts as near, and so gets clients without need. These probes never count
// towards probeFall: several are in flight at once, and a sound path would seem broken.
func (x *probedPath) needsTiming() bool {
	return x.best != nil && !x.silent && x.distance.needsSamples()
}

// Distances returns the distance of each peer whose round-trip time has been measured, by its ID. Do not change the
// map.
func (r *Results) Distances() map[string]Distance { return r.distances }

// DistanceTo returns the distance of a peer. isKnown is false until a round-trip time has been measured. If probing is
// off, all peers are known, and are taken to be near.
func (r *Results) DistanceTo(peer string) (d Distance, isKnown bool) {
	d, hasReplied := r.distances[peer]
	return d, hasReplied || r.assumed != dpr.NoPath
}

// Allowance returns the round-trip time that a deadline must allow for a peer. It is MaxRoundTrip if the peer's
// distance is unknown.
func (r *Results) Allowance(peer string) time.Duration {
	d, isKnown := r.DistanceTo(peer)
	if !isKnown {
		return MaxRoundTrip
	}
	return d.Allowance()
}

// LongestRoundTrip returns the Allowance of the farthest peer that has replied, or 0.
func (r *Results) LongestRoundTrip() (longest time.Duration) {
	for _, d := range r.distances {
		longest = max(longest, d.Allowance())
	}
	return longest
}

// logDistances logs the peers that have become far, or near again.
func (p *Prober) logDistances(before, now *Results) {
	for peer, d := range now.distances {
		switch wasFar := before.distances[peer].IsFar; {
		case d.IsFar && !wasFar:
			p.log.Info("a peer is far, so redirects to it have a price", "event", "peer-far",
				"peer", peer, "round_trip", d.RoundTrip.Round(resolution))
		case wasFar && !d.IsFar:
			p.log.Info("a peer is near again", "event", "peer-near",
				"peer", peer, "round_trip", d.RoundTrip.Round(resolution))
		}
	}
}
