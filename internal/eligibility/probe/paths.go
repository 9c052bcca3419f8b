package probe

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

const (
	// probeInterval is the time between two probes of a path in use. It takes three times as long to notice
	// that a peer has stopped replying.
	probeInterval = time.Second
	// fastProbeInterval is the shorter interval for a new path, so that the result is ready when the peer has
	// joined.
	fastProbeInterval = 100 * time.Millisecond
	// fastProbes is how many probes are sent at that interval.
	fastProbes = 20
	// probeFall is how many probes in a row are lost before the path counts as broken.
	probeFall = 3
	// maxProbeGap is how long completed handshakes may stand in for a path's probes. They may be forged, and do not
	// show that long packets pass.
	maxProbeGap = 3 * probeInterval
	// probeSpacing bounds what a large cluster's probes cost: 100 a second.
	probeSpacing = 10 * time.Millisecond
	// baseMTU is the length of the probes that every working path carries (RFC 791; RFC 8899, section 5.1.2).
	baseMTU = 576
	// searchSteps is the number of probes in one round of the search for an MTU. They are longer than what is known to
	// fit by 1, 2, 4 and so on bytes.
	searchSteps = 13
)

// Why a path is not OK.
const (
	whyProbing = "the host is new or was silent, and is being probed"
	whyNoReply = "no reply comes from the frontend: the path is blocked in at least one direction, or the peer does not accept that address," +
		" which must be in its alias_prefixes if it is on another network"
	// A peer may report an address of its configuration without having it; see frontends.Own.AsReported.
	whySharedNoReply = "no reply comes from the frontend, which both hosts list: one of them does not have it now," +
		" which is no fault if it moves between hosts, as with VRRP; or else the path is blocked"
	whyFixedMode = "no reply comes %v, and the configuration allows no other forwarding mode: unblock that one, or remove path"
)

// A pathKey names a path.
type pathKey struct {
	peer     string
	frontend netip.Addr
}

// A probeTarget is what the configuration and the reports say about a path.
type probeTarget struct {
	key       pathKey
	peer      dpr.PeerID
	services  []PathStatus // those that use the path; probes go to the first one's port, which firewalls between the hosts admit
	from      netip.Addr   // the probes' source, an address of this host
	tag       uint32       // the acknowledgment number of probes in the mode TunnelAndBack, which names this host
	shared    bool         // the peer has the frontend, too
	silent    bool         // the peer is silent, so lost probes are expected
	unused    bool         // the peer has had no flows of this host lately
	completed uint32       // counts the handshakes of clients on the path
}

// A probedPath is the state of probing one peer for one frontend. Probes test the mode in use, all better ones,
// and TunnelAndBack, which relayed flows need.
type probedPath struct {
	probeTarget
	onlyMode     dpr.ForwardingMode     // the only mode that may be used; NoPath allows all
	candidates   []candidate            // best first
	best         *candidate             // the best one that works
	size         int                    // of the last best candidate, since flows go on while the peer's router is away
	mtu          int                    // for flows; it differs from size only during a search
	trials       [searchSteps]candidate // the probes of the search
	searches     int                    // the rounds that are left of the search for the MTU
	relays       bool                   // TunnelAndBack works, with that size
	rounds       int                    // rounds of probes sent; matters only while it is new
	lastProbed   time.Time              // when the last probes were sent
	hasCompleted bool                   // a handshake was completed since the last round
	probeCount   uint32                 // numbers the probes, so that each has a new source port
	why          string                 // what is wrong; empty if nothing is
	hasResult    bool                   // the first result is in, good or bad
	logged       bool                   // the problem was logged
}

// A candidate is one forwarding mode and MTU that a path may use, with the state of its probes.
type candidate struct {
	mode    dpr.ForwardingMode
	mtu     int    // the probes' length, unless the route's MTU is smaller; 0 until a search has found one
	seq     uint32 // the SYN's sequence number, which identifies the reply
	pending int    // probes since the last reply
	ok      bool
}

// A pathTable has the state of all paths, and decides which probes are due. It does no I/O. One goroutine owns it, and
// others read only results.
type pathTable struct {
	fixedMode dpr.ForwardingMode      // the only mode to try; NoPath allows all
	results   atomic.Pointer[Results] // what publish has last found
	changed   chan struct{}           // signalled with new results

	paths     map[pathKey]*probedPath
	outdated  bool // results lacks some changes
	bySeq     map[uint32]*probedPath
	nextRound time.Time // when all paths are probed next
}

func newPathTable(fixed dpr.ForwardingMode) *pathTable {
	p := &pathTable{fixedMode: fixed, changed: make(chan struct{}, 1), paths: make(map[pathKey]*probedPath), bySeq: make(map[uint32]*probedPath)}
	p.results.Store(new(Results))
	return p
}

// candidateModes lists what to try, best first: each mode with full-size packets, with the longest ones that a search
// has got through, and with those that always fit. This is path MTU discovery by the packetization layer (RFC 8899). It
// believes no ICMP errors, so a stranger cannot make a path look narrow.
var candidateModes = [...]candidate{
	{mode: dpr.L2, mtu: dpr.MaxPacket}, {mode: dpr.Tunnel, mtu: dpr.MaxPacket}, {mode: dpr.TunnelAndBack, mtu: dpr.MaxPacket},
	{mode: dpr.L2}, {mode: dpr.Tunnel}, {mode: dpr.TunnelAndBack},
	{mode: dpr.L2, mtu: baseMTU}, {mode: dpr.Tunnel, mtu: baseMTU}, {mode: dpr.TunnelAndBack, mtu: baseMTU},
}

// publish shows the changes to other goroutines.
func (p *pathTable) publish() {
	if !p.outdated {
		return
	}
	results := make(map[string][]pathResult)
	for key, x := range p.paths {
		for _, status := range x.services {
			status.OK, status.Mode, status.Why = x.why == "", x.mode(), x.why
			status.NoTunnel = status.Mode == dpr.L2 && !x.relays
			status.Narrow = x.mtu < dpr.MaxPacket
			results[key.peer] = append(results[key.peer], pathResult{status, x.mtu, x.hasResult, x.relays})
		}
	}
	p.outdated = false
	p.results.Store(&Results{byPeer: results})
	cadence.Signal(p.changed)
}

// A probe is a segment, the mode in which to send it, and the length to pad it to; 0 means no padding.
type probe struct {
	dpr.Packet
	mode dpr.ForwardingMode
	mtu  int
}

// setTargets adds the new paths in the list, and forgets those that are not in it.
func (p *pathTable) setTargets(list []probeTarget) {
	keep := make(map[pathKey]bool, len(list))
	for _, to := range list {
		keep[to.key] = true
		switch x := p.paths[to.key]; {
		case x == nil:
			p.addPath(to)
		case x.shared != to.shared:
			p.removePath(x)
			p.addPath(to)
		default:
			if x.silent && !to.silent && x.best == nil {
				x.hasResult, x.rounds, p.outdated = false, 0, true // treat it as new
			}
			p.outdated = p.outdated || !slices.Equal(x.services, to.services)
			x.probeTarget, x.hasCompleted = to, to.completed != x.completed
		}
	}
	for key, x := range p.paths {
		if !keep[key] {
			p.removePath(x)
		}
	}
}

func (p *pathTable) addPath(to probeTarget) {
	x := &probedPath{probeTarget: to, onlyMode: p.fixedMode, size: dpr.MaxPacket, mtu: dpr.MaxPacket, why: whyProbing, probeCount: rand.Uint32()}
	if x.shared {
		x.onlyMode = dpr.TunnelAndBack // no other reply would reach this host
	}
	for _, c := range candidateModes {
		if !x.mayUse(&c) && c.mode != dpr.TunnelAndBack {
			continue
		}
		c.seq = p.newSeq(x)
		x.candidates = append(x.candidates, c)
	}
	p.paths[x.key], p.outdated = x, true
}

// newSeq returns a sequence number that identifies a probe of the path, and that strangers cannot guess.
func (p *pathTable) newSeq(x *probedPath) (seq uint32) {
	for seq == 0 || p.bySeq[seq] != nil {
		seq = rand.Uint32()
	}
	p.bySeq[seq] = x
	return seq
}

func (p *pathTable) removePath(x *probedPath) {
	delete(p.paths, x.key)
	p.outdated = true
	for _, c := range slices.Concat(x.candidates, x.trials[:]) {
		delete(p.bySeq, c.seq)
	}
}

// nextProbes evaluates the probes sent so far. It returns those that are due now, and how long to wait for the
// next round. It calls log for paths whose state changes.
//
// New paths do not speed up the probing of the others, whose probes would then count as lost before their
// replies could arrive.
//
// Of the idle paths, each round probes only one. Without that, a path that breaks while no client comes would
// go unnoticed until it has delayed the first clients.
func (p *pathTable) nextProbes(now time.Time, log func(*probedPath)) (probes []probe, wait time.Duration) {
	isFullRound, newProbes := !now.Before(p.nextRound), 0
	turn := p.findLongestIdle()
	for _, x := range p.paths {
		isProven := x.hasCompleted && x.isSound() && now.Sub(x.lastProbed) < maxProbeGap
		isDue, before := x.isNew() || isFullRound && !isProven && (!x.isIdle() || x == turn), len(probes)
		if isDue {
			if !x.hasResult && x.rounds == fastProbes {
				x.hasResult, p.outdated = true, true
			}
			p.evaluatePath(x, log)
			x.rounds, x.lastProbed = x.rounds+1, now
			probes = x.appendProbes(probes)
		}
		switch {
		case x.searches > 0:
			x.searches--
			p.updateMTU(x)
			probes = p.appendTrials(probes, x, searchSteps)
		case isDue && x.best != nil:
			probes = p.appendTrials(probes, x, 1) // the path may have become wider
		}
		if x.isNew() || x.searches > 0 {
			newProbes += len(probes) - before
		}
	}
	if isFullRound {
		p.nextRound = now.Add(max(cadence.Wait(now, probeInterval), time.Duration(len(probes))*probeSpacing))
	}
	wait = p.nextRound.Sub(now)
	if newProbes > 0 {
		wait = min(wait, max(fastProbeInterval, time.Duration(newProbes)*probeSpacing))
	}
	return probes, wait
}

// isNew reports whether a path is still probed at the shorter interval. The first probe in the best mode may be
// lost while a neighbour's address is resolved. If that mode were found only later, existing flows would move
// to it although no real handshake has tested it.
func (x *probedPath) isNew() bool {
	isSecondBest := x.best != nil && x.onlyMode == dpr.NoPath && x.best != &x.candidates[0]
	return !x.hasResult || isSecondBest && x.rounds <= probeFall
}

func (x *probedPath) isIdle() bool { return x.unused && x.isSound() }

// isSound reports whether a path works, and has lost no recent probe.
func (x *probedPath) isSound() bool {
	hasLostProbe := func(c candidate) bool { return c.ok && c.pending > 0 }
	return !x.silent && x.hasResult && x.best != nil && !slices.ContainsFunc(x.candidates, hasLostProbe)
}

// findLongestIdle returns the idle path whose last probes are the oldest, or nil.
func (p *pathTable) findLongestIdle() (oldest *probedPath) {
	for _, x := range p.paths {
		if x.isIdle() && (oldest == nil || x.lastProbed.Before(oldest.lastProbed)) {
			oldest = x
		}
	}
	return oldest
}

// appendProbes appends a probe for the mode in use, for each better one, and for TunnelAndBack. If the last
// probe in the mode in use got no reply, it probes the other modes, too. Those that it leaves out count as
// broken until they are probed again.
func (x *probedPath) appendProbes(probes []probe) []probe {
	isWorse := false
	for i := range x.candidates {
		c := &x.candidates[i]
		if c.mtu == 0 || isWorse && !x.testsRelay(c) {
			c.ok = false
			continue
		}
		isWorse = isWorse || c == x.best && c.pending == 0
		c.pending++
		probes = append(probes, x.newProbe(c))
	}
	return probes
}

// appendTrials appends n probes that are longer than those of the best candidate, unless these are full-size.
func (p *pathTable) appendTrials(probes []probe, x *probedPath, n int) []probe {
	for i := 0; i < n && x.size+1<<i < dpr.MaxPacket; i++ {
		t := &x.trials[i]
		if size := x.size + 1<<i; t.mtu != size { // a late reply must not count for another length
			delete(p.bySeq, t.seq)
			t.mtu, t.seq = size, p.newSeq(x)
		}
		t.mode = x.best.mode
		probes = append(probes, x.newProbe(t))
	}
	return probes
}

// raiseSize makes the length of a trial that has got a reply that of the searched candidates.
func (x *probedPath) raiseSize(size int) {
	if x.best == nil || size <= x.size {
		return
	}
	modes := len(x.candidates) / 3
	searched, base := x.candidates[modes:2*modes], x.candidates[2*modes:]
	for i := range searched {
		if x.size == baseMTU {
			searched[i].ok, searched[i].pending = base[i].ok, base[i].pending
		}
		searched[i].mtu = size
	}
}

// updateMTU sets the MTU of a path's flows. A search begins far below the likely result, and clients remember a small
// MTU for minutes. So until the search has ended, flows assume what nearly all paths carry.
func (p *pathTable) updateMTU(x *probedPath) {
	mtu := x.size
	if x.searches > 0 {
		mtu = max(mtu, min(x.mtu, header.IPv6MinMTU))
	}
	x.mtu, p.outdated = mtu, p.outdated || mtu != x.mtu
}

// evaluatePath updates a path's state after a round of probes, or a reply.
func (p *pathTable) evaluatePath(x *probedPath, log func(*probedPath)) {
	var best *candidate
	for i := range x.candidates {
		c := &x.candidates[i]
		c.ok = c.ok && c.pending < probeFall
		if best == nil && c.ok && x.mayUse(c) {
			best = c
		}
	}
	why := ""
	switch {
	case best != nil:
		if best.mtu == dpr.MaxPacket {
			x.searches = 0
		} else if best.mtu != x.size || x.best == nil {
			x.searches = probeFall + 1
		}
		x.size = best.mtu
		p.updateMTU(x)
	case x.silent:
		why = whyProbing
	case p.fixedMode != dpr.NoPath && !x.shared:
		why = fmt.Sprintf(whyFixedMode, p.fixedMode)
	default:
		why = whyNoReply
		if x.shared {
			why = whySharedNoReply
		}
	}
	relays := slices.ContainsFunc(x.candidates, func(c candidate) bool { return c.ok && x.testsRelay(&c) })
	p.outdated = p.outdated || best != x.best || relays != x.relays
	x.best, x.relays = best, relays
	if best == nil {
		x.searches = 0
	}
	if why != x.why && (x.hasResult || why == "") {
		x.why, x.hasResult = why, true
		p.outdated = true
		log(x)
	}
}

func (x *probedPath) mayUse(c *candidate) bool {
	return x.onlyMode == dpr.NoPath || c.mode == x.onlyMode
}

func (x *probedPath) testsRelay(c *candidate) bool {
	return c.mode == dpr.TunnelAndBack && c.mtu == x.size
}

// mode returns the forwarding mode of the path's flows.
func (x *probedPath) mode() dpr.ForwardingMode {
	switch {
	case x.best == nil:
		return dpr.NoPath
	case x.shared:
		return dpr.Tunnel
	}
	return x.best.mode
}

// modeOfPort returns the mode that a probe's source port encodes.
func modeOfPort(port uint16) dpr.ForwardingMode {
	return dpr.ForwardingMode(port) & dpr.TunnelAndBack
}

// newProbe returns the next probe. A port is reused only after minutes, when filters on the path have forgotten it.
func (x *probedPath) newProbe(c *candidate) probe {
	x.probeCount++
	port := datapath.FirstProbePort + uint16(x.probeCount<<2|uint32(c.mode))%datapath.ProbePortCount
	fields := header.TCPFields{Seq: c.seq, Flags: header.SYN, Window: datapath.ProbeWindow}
	if c.mode == dpr.TunnelAndBack {
		fields.Ack = x.tag
	}
	p := datapath.NewSegment(netip.AddrPortFrom(x.from, port), x.services[0].Frontend, fields)
	p.Peer, p.Verdict = x.peer, dpr.ToPeer
	return probe{p, c.mode, c.mtu}
}

// handleReply records the reply to a probe.
func (p *pathTable) handleReply(h *header.Packet, log func(*probedPath)) {
	x := p.bySeq[h.Ack-1]
	if x == nil || h.Source().Addr() != x.key.frontend || h.Destination().Addr() != x.from {
		return
	}
	matches := func(c candidate) bool { return c.seq == h.Ack-1 }
	if i := slices.IndexFunc(x.candidates, matches); i >= 0 {
		x.candidates[i].pending, x.candidates[i].ok = 0, true
	} else {
		x.raiseSize(x.trials[slices.IndexFunc(x.trials[:], matches)].mtu)
	}
	p.evaluatePath(x, log)
}
