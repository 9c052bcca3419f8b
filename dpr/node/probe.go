package node

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/probeport"
)

// A PathStatus is the result of probing the route that a client's packets take: to a peer, and back from the
// dialled address. Services with the same address share their probes.
type PathStatus struct {
	// Service is the name of the service.
	Service string
	// Frontend is its endpoint, at one of this host's addresses.
	Frontend netip.AddrPort
	// OK says that the peer answers. Until it does, it gets no connections that are dialled there.
	OK bool
	// Mode is the best way that works.
	Mode dpr.ForwardingMode
	// Why describes the problem in words; it is empty if OK.
	Why string
}

const (
	// probeEvery is the time between two probes of a path in use. It takes three times as long to notice that a
	// peer has stopped answering.
	probeEvery = time.Second
	// probeSoon is the shorter interval for a new path, so that the result is ready when the peer has
	// joined.
	probeSoon = 100 * time.Millisecond
	// soonProbes is how many probes are sent at that interval.
	soonProbes = 20
	// probeFall is how many probes in a row are lost before the path counts as broken.
	probeFall = 3
	// probeSpacing bounds what a large cluster's probes cost: 100 a second.
	probeSpacing = 10 * time.Millisecond
)

// Why a path is not OK.
const (
	whyTried      = "the host is new or was silent, and is being probed"
	whyUnanswered = "no answer comes from the dialled address: the path is blocked in at least one direction, or the peer does not answer for that address," +
		" which must be in its alias_prefixes if it is on another network"
	// A peer may report an address of its configuration without having it; see ownAddrs.frontends.
	whyUnshared = "no answer comes from the dialled address, which both hosts list: one of them does not have it now," +
		" which is no fault if it moves between hosts, as with VRRP; or else the path is blocked"
	whyFixed = "no answer comes %v, and the configuration allows no other way: open that one, or remove Path (path)"
)

// A pathKey names a path.
type pathKey struct {
	peer     string
	frontend netip.Addr
}

// A target is what the configuration and the reports say about a path.
type target struct {
	key      pathKey
	peer     dpr.PeerID
	services []PathStatus // those that take it; probes go to the port of the first, which filters between the hosts admit
	from     netip.Addr   // the probes' source, an address of this host
	tag      uint32       // see tagOf
	shared   bool         // the peer has the frontend, too
	away     bool         // the peer is silent, so lost probes are expected
	unused   bool         // the peer has had no flows of this host lately
}

// A path is the state of probing one peer for one frontend. Probes test the way in use, all better ones, and the
// tunnel and back, which single flows may need.
type path struct {
	target
	only    dpr.ForwardingMode // the only way that may be used, unless it is Unreached
	tries   []try              // best first
	used    *try               // the best one that works
	mtu     int                // of the one that was used last, since flows go on while the peer's router is away
	relays  bool               // the tunnel and back works, with that MTU
	sent    int                // rounds of probes sent; matters only while it is new
	probed  time.Time          // when the last ones were
	client  uint32             // numbers the probes, so that each has a new source port
	why     string             // what is wrong; empty if nothing is
	settled bool               // the first result is in, good or bad
	told    bool               // the problem was logged
}

// A try is the state of one way on a path.
type try struct {
	way  dpr.ForwardingMode
	mtu  int    // the probes' length, unless the way's MTU is known to be smaller
	seq  uint32 // the SYN's sequence number, which identifies the answer
	open int    // probes that were not answered
	ok   bool
}

// A prober tests the paths to the peers. It sends a SYN as if a client had dialled this host, and expects the
// peer's reflector to answer from the dialled address. Whether the peer's firewall and server let clients in shows in
// real handshakes.
//
// One goroutine owns it. Others call only the methods that read results.
type prober struct {
	on      bool
	fixed   dpr.ForwardingMode // the only way to try, unless it is Unreached
	untried dpr.ForwardingMode // the way that is assumed to work if probing is off
	changed chan struct{}      // signalled when a path has changed
	peers   chan struct{}      // signalled when peers have come or gone
	// results is what publish has last found, by peer. It is replaced, never changed.
	results atomic.Pointer[map[string][]result]

	paths    map[pathKey]*path
	outdated bool // results lacks some news
	bySeq    map[uint32]*path
	round    time.Time // when all paths are probed next
}

// ways lists the ways to try, best first. A path's MTU may be smaller than reported, so if no way
// carries full-size packets, the prober falls back to the minimum MTU.
var ways = [...]try{
	{way: dpr.L2, mtu: dpr.MaxPacket}, {way: dpr.Tunnel, mtu: dpr.MaxPacket}, {way: dpr.TunnelSymmetric, mtu: dpr.MaxPacket},
	{way: dpr.L2, mtu: header.IPv6MinMTU}, {way: dpr.Tunnel, mtu: header.IPv6MinMTU}, {way: dpr.TunnelSymmetric, mtu: header.IPv6MinMTU},
}

// newProber returns a prober. carries says whether the kernel forwards flows to the peers; if not, they
// all use the tunnel.
func newProber(carries, check bool, fixed dpr.ForwardingMode) *prober {
	untried := dpr.Tunnel
	if carries {
		untried = dpr.L2
	}
	p := &prober{
		on: carries && check, fixed: fixed, untried: cmp.Or(fixed, untried), changed: make(chan struct{}, 1), peers: make(chan struct{}, 1),
		paths: make(map[pathKey]*path), bySeq: make(map[uint32]*path),
	}
	p.results.Store(new(map[string][]result))
	return p
}

// A result is what others may know about a path.
type result struct {
	PathStatus
	mtu     int  // of Way, including tunnel headers
	settled bool // it is not just untried
	relays  bool
}

// publish shows the news to other goroutines.
func (p *prober) publish() {
	if !p.outdated {
		return
	}
	results := make(map[string][]result)
	for key, x := range p.paths {
		for _, about := range x.services {
			about.OK, about.Mode, about.Why = x.why == "", x.way(), x.why
			results[key.peer] = append(results[key.peer], result{about, x.mtu, x.settled, x.relays})
		}
	}
	p.outdated = false
	p.results.Store(&results)
	signal(p.changed)
}

// A probe is a segment, the way to send it, and the length to pad it to; 0 means no padding.
type probe struct {
	dpr.Packet
	way dpr.ForwardingMode
	mtu int
}

// follow adds the new paths in the list, and forgets those that are not in it.
func (p *prober) follow(list []target) {
	keep := make(map[pathKey]bool, len(list))
	for _, to := range list {
		keep[to.key] = true
		switch x := p.paths[to.key]; {
		case x == nil:
			p.add(to)
		case x.shared != to.shared:
			p.forget(x)
			p.add(to)
		default:
			if x.away && !to.away && x.used == nil {
				x.settled, x.sent, p.outdated = false, 0, true // treat it as new
			}
			p.outdated = p.outdated || !slices.Equal(x.services, to.services)
			x.target = to
		}
	}
	for key, x := range p.paths {
		if !keep[key] {
			p.forget(x)
		}
	}
}

func (p *prober) add(to target) {
	x := &path{target: to, only: p.fixed, mtu: dpr.MaxPacket, why: whyTried, client: rand.Uint32()}
	if x.shared {
		x.only = dpr.TunnelSymmetric // no other answer would find this host
	}
	for _, t := range ways {
		if !x.mayUse(&t) && t.way != dpr.TunnelSymmetric {
			continue
		}
		t.seq = rand.Uint32()
		for p.bySeq[t.seq] != nil {
			t.seq = rand.Uint32()
		}
		x.tries, p.bySeq[t.seq] = append(x.tries, t), x
	}
	p.paths[x.key], p.outdated = x, true
}

func (p *prober) forget(x *path) {
	delete(p.paths, x.key)
	p.outdated = true
	for i := range x.tries {
		delete(p.bySeq, x.tries[i].seq)
	}
}

// next evaluates the probes sent so far. It returns those that are due now, and how long to wait for the
// next round. It calls log for paths whose state changes.
//
// New paths do not speed up the probing of the others, whose probes would then count as lost before
// their answers could arrive.
//
// Of the resting paths, each round probes only one. Without that, a path that breaks while no client comes would
// go unnoticed until it has kept the first ones waiting.
func (p *prober) next(now time.Time, log func(*path)) (probes []probe, wait time.Duration) {
	all, unknown := !now.Before(p.round), 0
	turn := p.findLongestResting()
	for _, x := range p.paths {
		if !x.isNew() && (!all || x.isResting() && x != turn) {
			continue
		}
		if !x.settled && x.sent == soonProbes {
			x.settled, p.outdated = true, true
		}
		p.judge(x, log)
		x.sent, x.probed = x.sent+1, now
		probes = x.probe(probes)
		if x.isNew() {
			unknown += len(x.tries)
		}
	}
	if all {
		p.round = now.Add(max(cadence.Wait(now, probeEvery), time.Duration(len(probes))*probeSpacing))
	}
	wait = p.round.Sub(now)
	if unknown > 0 {
		wait = min(wait, max(probeSoon, time.Duration(unknown)*probeSpacing))
	}
	return probes, wait
}

// isNew reports whether a path is still probed at the shorter interval. The first probe of the best way may be lost
// for want of a neighbour's address. If that way were found only later, flows would move to it that no handshake
// has tested it for.
func (x *path) isNew() bool {
	isSecondBest := x.used != nil && x.only == dpr.NoPath && x.used != &x.tries[0]
	return !x.settled || isSecondBest && x.sent <= probeFall
}

// isResting reports whether a path is neither in use nor in doubt.
func (x *path) isResting() bool {
	isInDoubt := func(t try) bool { return t.ok && t.open > 0 }
	return x.unused && !x.away && x.settled && x.used != nil && !slices.ContainsFunc(x.tries, isInDoubt)
}

// findLongestResting returns the resting path whose last probes are the oldest, or nil.
func (p *prober) findLongestResting() (oldest *path) {
	for _, x := range p.paths {
		if x.isResting() && (oldest == nil || x.probed.Before(oldest.probed)) {
			oldest = x
		}
	}
	return oldest
}

// probe appends a probe for the way in use, for each better one, and for the tunnel and back. If the last probe on the
// way in use is unanswered, it probes the other ways, too. Those that it leaves out must prove themselves again when they
// are needed.
func (x *path) probe(probes []probe) []probe {
	isWorse := false
	for i := range x.tries {
		t := &x.tries[i]
		if isWorse && !x.provesRelay(t) {
			t.ok = false
			continue
		}
		isWorse = isWorse || t == x.used && t.open == 0
		t.open++
		x.client++
		probes = append(probes, x.packet(t))
	}
	return probes
}

// judge updates a path's state after a round of probes, or an answer.
func (p *prober) judge(x *path, log func(*path)) {
	var best *try
	for i := range x.tries {
		t := &x.tries[i]
		t.ok = t.ok && t.open < probeFall
		if best == nil && t.ok && x.mayUse(t) {
			best = t
		}
	}
	why := ""
	switch {
	case best != nil:
		x.mtu = best.mtu
	case x.away:
		why = whyTried
	case p.fixed != dpr.NoPath && !x.shared:
		why = fmt.Sprintf(whyFixed, p.fixed)
	default:
		why = whyUnanswered
		if x.shared {
			why = whyUnshared
		}
	}
	relays := slices.ContainsFunc(x.tries, func(t try) bool { return t.ok && x.provesRelay(&t) })
	p.outdated = p.outdated || best != x.used || relays != x.relays
	x.used, x.relays = best, relays
	if why != x.why && (x.settled || why == "") {
		x.why, x.settled = why, true
		p.outdated = true
		log(x)
	}
}

func (x *path) mayUse(t *try) bool { return x.only == dpr.NoPath || t.way == x.only }

func (x *path) provesRelay(t *try) bool { return t.way == dpr.TunnelSymmetric && t.mtu == x.mtu }

// way returns the way that flows take.
func (x *path) way() dpr.ForwardingMode {
	switch {
	case x.used == nil:
		return dpr.NoPath
	case x.shared:
		return dpr.Tunnel
	}
	return x.used.way
}

// signal wakes the channel's receiver without blocking.
func signal(to chan struct{}) {
	select {
	case to <- struct{}{}:
	default: // a signal is already pending
	}
}

// wayTo returns the best way that suits all working paths to a peer, and its MTU according to the
// probes. The MTU includes tunnel headers.
func (p *prober) wayTo(peer string) (way dpr.ForwardingMode, mtu int) {
	mtu = dpr.MaxPacket
	if !p.on {
		return p.untried, mtu
	}
	for _, r := range (*p.results.Load())[peer] {
		way, mtu = max(way, r.Mode), min(mtu, r.mtu)
	}
	return way, mtu
}

// canRelay reports whether the tunnel and back works on all working paths to a peer. Without probes it is taken to.
func (p *prober) canRelay(peer string) bool {
	results := (*p.results.Load())[peer]
	works := func(r result) bool { return r.OK }
	return !slices.ContainsFunc(results, func(r result) bool { return !r.relays && (r.OK || !slices.ContainsFunc(results, works)) })
}

// all returns each peer's paths, sorted.
func (p *prober) all() map[string][]PathStatus {
	list := make(map[string][]PathStatus)
	for peer, results := range *p.results.Load() {
		for _, r := range results {
			list[peer] = append(list[peer], r.PathStatus)
		}
		slices.SortFunc(list[peer], func(a, b PathStatus) int {
			return cmp.Or(strings.Compare(a.Service, b.Service), a.Frontend.Compare(b.Frontend))
		})
	}
	return list
}

// wayOf returns the way of a probe from a port.
func wayOf(port uint16) dpr.ForwardingMode { return dpr.ForwardingMode(port) & dpr.TunnelSymmetric }

// packet returns the next probe. A port is reused only after minutes, when filters on the path have forgotten it.
func (x *path) packet(t *try) probe {
	port := probeport.First + uint16(x.client<<2|uint32(t.way))%probeport.Count
	fields := header.TCPFields{Seq: t.seq, Flags: header.SYN, Window: probeport.Window}
	if t.way == dpr.TunnelSymmetric {
		fields.Ack = x.tag
	}
	p := segment(netip.AddrPortFrom(x.from, port), x.services[0].Frontend, fields)
	p.Peer, p.Verdict = x.peer, dpr.Forward
	return probe{p, t.way, t.mtu}
}

// answered records the answer to a probe.
func (p *prober) answered(h *header.Packet, log func(*path)) {
	x := p.bySeq[h.Ack-1]
	if x == nil || h.Source().Addr() != x.key.frontend || h.Destination().Addr() != x.from {
		return
	}
	t := &x.tries[slices.IndexFunc(x.tries, func(t try) bool { return t.seq == h.Ack-1 })]
	t.open, t.ok = 0, true
	p.judge(x, log)
}
