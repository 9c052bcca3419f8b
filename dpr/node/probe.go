package node

import (
	"cmp"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/probeport"
	"github.com/carom-dpr/carom/lb"
)

// A Path is the result of probing the route that a client's packets take: to a peer, and back from the
// dialled address.
type Path struct {
	// Service is the name of the probed service.
	Service string
	// Dialled is the probed endpoint, at one of this host's addresses.
	Dialled netip.AddrPort
	// OK says that the peer answers. Until it does, it gets no connections that are dialled there.
	OK bool
	// Way is the best way that works.
	Way dpr.Way
	// Why describes the problem in words; it is empty if OK.
	Why string
}

const (
	// probeEvery is the time between two probes of a path. It takes three times as long to notice that a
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
	// probeLosses is how many of its last 16 probes a path must lose to get no more connections. It gets
	// them again after 16 probes without a loss.
	probeLosses = 4
)

// Why a path is not OK.
const (
	whyTried      = "the host is new or was silent, and is being probed"
	whyUnanswered = "no answer comes from the dialled address: the path is blocked in at least one direction, or the peer does not answer for that address"
	whyFixed      = "no answer comes %v, and the configuration allows no other way: open that one, or remove Path (path)"
	whyLossy      = "the peer answers only some connections: its connection tracking table (nf_conntrack_max) or the server's queue may be full"
	whyRefused    = "the peer answers for the dialled address, but no server listens there"
)

// A pathKey names a path.
type pathKey struct {
	peer, service string
	dialled       netip.AddrPort
}

// A path is the state of probing one peer for one endpoint. Probes test the way in use and all better
// ones.
type path struct {
	key     pathKey
	peer    dpr.PeerID
	from    netip.Addr // the probes' source, an address of this host
	apart   bool       // the dialled address is not the node address, and may be on another network
	lenient bool       // a reset counts as success: the server may use another port
	away    bool       // the peer is silent, so lost probes are expected
	tries   []try      // one per way, best first
	used    *try       // the best one that works
	sent    int        // rounds of probes sent; matters only until settled
	client  uint32     // numbers the probes, so that each has a new source port
	lost    uint16     // a bit per recent probe on the way in use, set if lost; bit 0 is the latest
	lossy   bool
	refused bool
	why     string // what is wrong; empty if nothing is
	settled bool   // the first result is in, good or bad
	told    bool   // the problem was logged
}

// A try is the state of one way on a path.
type try struct {
	way  dpr.Way
	mtu  int    // the probes' length, unless the way's MTU is known to be smaller
	seq  uint32 // the SYN's sequence number, which identifies the answer
	open int    // probes that were not answered
	ok   bool
	// asClient probes come from the dialled address, and meet the peer's firewall on the interface of its
	// clients. They are for firewalls that admit the service only there.
	asClient bool
}

// A prober tests the paths to the peers. It sends a SYN from a made-up client, expects a SYN-ACK from
// the dialled address, and then resets the connection. Servers never see it.
//
// One goroutine owns it. Others call only the methods that read results.
type prober struct {
	on      bool
	fixed   dpr.Way       // the only way to try, unless it is Unreached
	untried dpr.Way       // the way that is assumed to work if probing is off
	changed chan struct{} // signalled when a path has changed
	peers   chan struct{} // signalled when peers have come or gone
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
	{way: dpr.ByLink, mtu: dpr.MaxPacket}, {way: dpr.ByTunnel, mtu: dpr.MaxPacket}, {way: dpr.AndBack, mtu: dpr.MaxPacket},
	{way: dpr.ByLink, mtu: header.IPv6MinMTU}, {way: dpr.ByTunnel, mtu: header.IPv6MinMTU}, {way: dpr.AndBack, mtu: header.IPv6MinMTU},
}

// newProber returns a prober. carries says whether the kernel forwards flows to the peers; if not, they
// all use the tunnel.
func newProber(carries, check bool, fixed dpr.Way) *prober {
	untried := dpr.ByTunnel
	if carries {
		untried = dpr.ByLink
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
	Path
	mtu     int  // of Way, including tunnel headers
	settled bool // it is not just untried
}

// publish shows the news to other goroutines.
func (p *prober) publish() {
	if !p.outdated {
		return
	}
	results := make(map[string][]result)
	for key, x := range p.paths {
		r := result{Path{key.service, key.dialled, x.why == "", dpr.Unreached, x.why}, dpr.MaxPacket, x.settled}
		if t := x.best(); t != nil {
			r.Way, r.mtu = t.way, t.mtu
		}
		results[key.peer] = append(results[key.peer], r)
	}
	p.outdated = false
	p.results.Store(&results)
	signal(p.changed)
}

// A probe is a segment, the way to send it, and the length to pad it to; 0 means no padding.
type probe struct {
	dpr.Packet
	way dpr.Way
	mtu int
}

// follow adds the new paths in the list, and forgets those that are not in it.
func (p *prober) follow(list []path) {
	keep := make(map[pathKey]bool, len(list))
	for _, x := range list {
		keep[x.key] = true
		if have := p.paths[x.key]; have != nil {
			if have.away && !x.away && have.best() == nil {
				have.settled, have.sent, p.outdated = false, 0, true // treat it as new
			}
			have.peer, have.from, have.lenient, have.away = x.peer, x.from, x.lenient, x.away
			continue
		}
		x.why, x.tries, x.client = whyTried, slices.Clone(ways[:]), rand.Uint32()
		if x.apart {
			for _, t := range ways {
				t.asClient = true
				x.tries = append(x.tries, t)
			}
		}
		x.tries = slices.DeleteFunc(x.tries, func(t try) bool { return p.fixed != dpr.Unreached && t.way != p.fixed })
		for i := range x.tries {
			seq := rand.Uint32()
			for p.bySeq[seq] != nil {
				seq = rand.Uint32()
			}
			x.tries[i].seq, p.bySeq[seq] = seq, &x
		}
		p.paths[x.key], p.outdated = &x, true
	}
	for key, x := range p.paths {
		if !keep[key] {
			delete(p.paths, key)
			p.outdated = true
			for i := range x.tries {
				delete(p.bySeq, x.tries[i].seq)
			}
		}
	}
}

// next evaluates the probes sent so far. It returns those that are due now, and how long to wait for the
// next round. It calls log for paths whose state changes.
//
// New paths do not speed up the probing of the others, whose probes would then count as lost before
// their answers could arrive.
func (p *prober) next(now time.Time, log func(*path)) (probes []probe, wait time.Duration) {
	all, unknown := !now.Before(p.round), 0
	for _, x := range p.paths {
		if x.settled && !all {
			continue
		}
		if !x.settled && x.sent == soonProbes {
			x.settled, p.outdated = true, true
		}
		x.weigh()
		p.judge(x, log)
		x.sent++
		probes = x.probe(probes)
		if !x.settled {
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

// probe appends a probe for the way in use and for each better one. If the last probe on the way in use
// is unanswered, it probes the worse ways, too.
func (x *path) probe(probes []probe) []probe {
	for i := range x.tries {
		t := &x.tries[i]
		t.open++
		x.client++
		syn := x.packet(t, t.port(x.client), header.SYN, t.seq)
		syn.mtu = t.mtu
		probes = append(probes, syn)
		if t == x.used {
			x.lost = x.lost<<1 | 1 // until it is answered
			if t.open == 1 {
				break
			}
		}
	}
	return probes
}

// weigh records whether enough recent probes were lost for clients to suffer. Losses while a host is
// silent are ignored: they say nothing about the path once it is back.
func (x *path) weigh() {
	if x.away {
		x.lost = 0
	}
	switch lost := bits.OnesCount16(x.lost); {
	case lost == 0:
		x.lossy = false
	case lost >= probeLosses:
		x.lossy = true
	}
}

// judge updates a path's state after a round of probes, or an answer.
func (p *prober) judge(x *path, log func(*path)) {
	for i := range x.tries {
		x.tries[i].ok = x.tries[i].ok && x.tries[i].open < probeFall
	}
	best, why := x.best(), ""
	if best != nil && best.open == 0 {
		x.distrust(best)
	}
	switch {
	case x.refused:
		why = whyRefused
	case best == nil && x.away:
		why = whyTried
	case best == nil && p.fixed != dpr.Unreached:
		why = fmt.Sprintf(whyFixed, p.fixed)
	case best == nil:
		why = whyUnanswered
	case x.lossy:
		why = whyLossy
	}
	if best != x.used { // the losses belong to the previous way
		x.used, x.lost = best, x.lost&1
		p.outdated = true
	}
	if why != x.why && (x.settled || why == "") {
		x.why, x.settled = why, true
		p.outdated = true
		log(x)
	}
}

// distrust marks all ways worse than the given one as untested. They are no longer probed, so they must
// prove themselves again when they are needed.
func (x *path) distrust(than *try) {
	for i := len(x.tries) - 1; &x.tries[i] != than; i-- {
		x.tries[i].ok = false
	}
}

// best returns the best way that works, or nil.
func (x *path) best() *try {
	for i := range x.tries {
		if x.tries[i].ok {
			return &x.tries[i]
		}
	}
	return nil
}

func (x *path) way() dpr.Way {
	if t := x.best(); t != nil {
		return t.way
	}
	return dpr.Unreached
}

// signal wakes the channel's receiver without blocking.
func signal(to chan struct{}) {
	select {
	case to <- struct{}{}:
	default: // a signal is already pending
	}
}

// mark keeps a service's new connections away from hosts that answer no probe for it, or have not been
// probed yet.
func (p *prober) mark(s *lb.Snapshot, service string) {
	if !p.on {
		return
	}
	working := p.working(service)
	for i := range s.Hosts {
		if !s.Hosts[i].IsLocal() && len(working[s.Hosts[i].ID]) == 0 {
			s.Hosts[i].Flags |= lb.Unhealthy
		}
	}
}

// wayTo returns the best way that suits all working paths to a peer, and its MTU according to the
// probes. The MTU includes tunnel headers.
func (p *prober) wayTo(peer string) (way dpr.Way, mtu int) {
	mtu = dpr.MaxPacket
	if !p.on {
		return p.untried, mtu
	}
	for _, r := range (*p.results.Load())[peer] {
		way, mtu = max(way, r.Way), min(mtu, r.mtu)
	}
	return way, mtu
}

// all returns each peer's paths, sorted.
func (p *prober) all() map[string][]Path {
	list := make(map[string][]Path)
	for peer, results := range *p.results.Load() {
		for _, r := range results {
			list[peer] = append(list[peer], r.Path)
		}
		slices.SortFunc(list[peer], func(a, b Path) int {
			return cmp.Or(strings.Compare(a.Service, b.Service), a.Dialled.Compare(b.Dialled))
		})
	}
	return list
}

// working returns, by peer, the addresses of a service whose probes are answered.
func (p *prober) working(service string) map[string][]netip.Addr {
	addrs := make(map[string][]netip.Addr)
	for peer, results := range *p.results.Load() {
		for _, r := range results {
			if r.Service == service && r.OK {
				addrs[peer] = append(addrs[peer], r.Dialled.Addr())
			}
		}
	}
	return addrs
}

// broken returns the peers whose probes for the service have all failed.
func (p *prober) broken(service string) (peers []string) {
	for peer, results := range *p.results.Load() {
		results = slices.DeleteFunc(slices.Clone(results), func(r result) bool { return r.Service != service })
		if len(results) > 0 && all(results, func(r result) bool { return r.settled && !r.OK }) {
			peers = append(peers, peer)
		}
	}
	return peers
}

// port returns the source port of the nth probe. A port is reused only after more than a minute, when
// firewalls on the path have forgotten it.
func (t *try) port(n uint32) uint16 {
	port := uint16(n<<3 | uint32(t.way))
	if t.asClient {
		port |= probeport.AsClient
	}
	return probeport.First + port%probeport.Count
}

// source returns the address that a try's probes come from.
func (x *path) source(t *try) netip.Addr {
	if t.asClient {
		return x.key.dialled.Addr()
	}
	return x.from
}

// packet returns a probe segment from the given port.
func (x *path) packet(t *try, port uint16, flags uint8, seq uint32) probe {
	p := bare(netip.AddrPortFrom(x.source(t), port), x.key.dialled, flags, seq)
	p.Peer, p.Verdict = x.peer, dpr.Forward
	return probe{Packet: p, way: t.way}
}

// answered records the answer to a probe. If that left a half-open connection on the peer, it returns
// the reset that closes it.
func (p *prober) answered(h *header.Packet, log func(*path)) (end *probe) {
	x := p.bySeq[h.Ack-1]
	if x == nil {
		return nil
	}
	t := &x.tries[slices.IndexFunc(x.tries, func(t try) bool { return t.seq == h.Ack-1 })]
	if h.Source() != x.key.dialled || h.Destination().Addr() != x.source(t) {
		return nil
	}
	flags := h.TCPFlags & (header.SYN | header.ACK | header.RST)
	switch flags {
	case header.SYN | header.ACK:
		reset := x.packet(t, h.DstPort, header.RST, t.seq+1)
		end = &reset
	case header.RST | header.ACK:
	default:
		return nil
	}
	if t == x.used {
		x.lost &= x.lost - 1 // clears the most recent loss
	}
	t.open, t.ok = 0, true
	x.refused = end == nil && !x.lenient
	p.judge(x, log)
	return end
}
