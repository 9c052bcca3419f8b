package probe

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

const (
	// probeInterval is the time between two probes of a path in use. It takes three times as long to notice
	// that a peer has stopped replying.
	probeInterval = time.Second
	// fastProbeInterval is the shorter interval for a new path, so that the result is ready when the peer has
	// joined.
	fastProbeInterval = 100 * time.Millisecond
	// fastProbes is how many rounds of probes a new path gets at fastProbeInterval without any reply, before it counts
	// as broken.
	fastProbes = 20
	// maxProbeGap is how long a path's probes may be skipped because clients complete handshakes on it. The time is
	// limited because handshakes may be forged, and do not show that long packets pass.
	maxProbeGap = 3 * probeInterval
	// probeSpacing is the least average time between two probes. A round with many probes is followed by a longer pause, so
	// that even a large cluster's host sends only about 100 a second.
	probeSpacing = 10 * time.Millisecond
)

// nextProbes evaluates the probes sent so far. It returns those that are due now, and how long to wait for the
// next round. It calls log for paths whose state changes.
//
// A full round comes about once in probeInterval. Between full rounds, only those paths are probed that are new, search
// for their MTU, or need round-trip times or a sign of life. Otherwise the probes of the other paths would count as lost
// before their replies could arrive.
func (p *pathTable) nextProbes(now time.Time, log func(*probedPath)) (probes []probe, wait time.Duration) {
	isFullRound := !now.Before(p.nextRound)
	longestIdle := p.findLongestIdle()
	hurried := 0 // counts the probes of the paths that cannot wait for the next full round
	for _, x := range p.paths {
		before := len(probes)
		isItsTurn := isFullRound && x.belongsInRound(now, longestIdle)
		isDue := isItsTurn || x.isNew()
		if isDue {
			p.startRound(x, now, log)
			probes = x.appendProbes(probes, now)
		} else if x.needsTiming() || x.needsSignOfLife() {
			probes = append(probes, x.newProbe(x.best, now))
		}
		switch {
		case x.searches > 0:
			x.searches--
			p.updateMTU(x)
			probes = p.appendTrials(probes, x, searchSteps, now)
		case isDue && x.best != nil:
			probes = p.appendTrials(probes, x, 1, now) // the path may have become wider
		}
		if x.isNew() || x.searches > 0 || x.needsTiming() || x.needsSignOfLife() {
			hurried += len(probes) - before
		}
	}

	if isFullRound {
		pause := max(cadence.Wait(now, probeInterval), time.Duration(len(probes))*probeSpacing)
		p.nextRound = now.Add(pause)
	}
	wait = p.nextRound.Sub(now)
	if hurried > 0 {
		shortPause := max(fastProbeInterval, time.Duration(hurried)*probeSpacing)
		wait = min(wait, shortPause)
	}
	return probes, wait
}

// belongsInRound reports whether a full round probes the path.
func (x *probedPath) belongsInRound(now time.Time, longestIdle *probedPath) bool {
	isProvenByClients := x.hasCompleted && x.isSound() && now.Sub(x.lastProbed) < maxProbeGap
	if isProvenByClients {
		return false
	}
	// Of the idle paths, each round probes one. Without that, a path that breaks while no client comes would go unnoticed
	// until it has delayed the first clients.
	//
	// Limit: an idle cluster of 16 hosts takes up to 18 s to notice. Until then, a new TCP client may take the broken
	// path, and is only delayed, since its SYN is redispatched. UDP datagrams on that path are lost.
	if x.isIdle() {
		return x == longestIdle
	}
	return true
}

// startRound evaluates a path's earlier probes, and notes that the next ones are sent now.
func (p *pathTable) startRound(x *probedPath, now time.Time, log func(*probedPath)) {
	if !x.hasResult && x.rounds == fastProbes { // so many rounds without a reply are a result, too
		x.hasResult = true
		p.outdated = true
	}
	p.evaluatePath(x, log)
	x.rounds++
	x.lastProbed = now
}

// isNew reports whether a path is still probed at fastProbeInterval. That holds until its first result. If no mode is
// fixed, it also holds in the first few rounds while the path works, but not with its first candidate. The reason is
// that the first probe in the best mode may be lost while a neighbour's address is resolved. If that mode were found
// only later, existing flows would move to it although no real handshake has tested it.
func (x *probedPath) isNew() bool {
	if !x.hasResult {
		return true
	}
	isSecondBest := x.best != nil && x.onlyMode == dpr.NoPath && x.best != &x.candidates[0]
	return isSecondBest && x.rounds <= probeFall
}

// needsSignOfLife reports whether a late peer must reply at once. Soon it may be unreachable, and get no probes by tunnel.
func (x *probedPath) needsSignOfLife() bool {
	return x.late && !x.silent && !x.replying && x.best != nil
}

func (x *probedPath) isIdle() bool { return x.unused && x.isSound() }

// isSound reports whether a path works, its peer still reports, and each working candidate's last probe has got a
// reply.
func (x *probedPath) isSound() bool {
	hasLostProbe := func(c candidate) bool { return c.ok && c.pending > 0 }
	return !x.silent && x.best != nil && !slices.ContainsFunc(x.candidates, hasLostProbe)
}

// findLongestIdle returns the idle path whose last probes are the oldest, or nil.
func (p *pathTable) findLongestIdle() (oldest *probedPath) {
	for _, x := range p.paths {
		if !x.isIdle() {
			continue
		}
		if oldest == nil || x.lastProbed.Before(oldest.lastProbed) {
			oldest = x
		}
	}
	return oldest
}

// appendProbes appends a probe for the candidate in use, for each better one, and for TunnelAndBack. If none is in use,
// or its last probe got no reply, the worse candidates are probed, too. Each probe counts as pending. A candidate that
// is left out counts as broken until it gets a reply again.
func (x *probedPath) appendProbes(probes []probe, now time.Time) []probe {
	hasBetter := false // an earlier candidate is in use, and its last probe has got a reply
	for i := range x.candidates {
		c := &x.candidates[i]
		awaitsSearch := c.mtu == 0
		isNeedless := hasBetter && !x.testsRelay(c)
		if awaitsSearch || isNeedless {
			c.ok = false
			continue
		}
		if c == x.best && c.pending == 0 {
			hasBetter = true
		}
		c.pending++
		probes = append(probes, x.newProbe(c, now))
	}
	return probes
}

// appendTrials appends up to n probes of the search for the MTU. They are longer than x.size by 1, 2, 4 and so on
// bytes. Those that would reach dpr.MaxPacket are left out.
func (p *pathTable) appendTrials(probes []probe, x *probedPath, n int, now time.Time) []probe {
	for i := range n {
		size := x.size + (1 << i)
		if size >= dpr.MaxPacket {
			break
		}
		t := &x.trials[i]
		if t.mtu != size { // a late reply must not count for another length
			delete(p.bySeq, t.seq)
			t.mtu = size
			t.seq = p.newSeq(x)
		}
		t.mode = x.best.mode
		probes = append(probes, x.newProbe(t, now))
	}
	return probes
}

// A probe is a segment, the mode in which to send it, and the length to pad it to; 0 means no padding.
type probe struct {
	dpr.Packet
	mode dpr.ForwardingMode
	mtu  int
	// mayLeakCookie says that the probe would take the tunnel to a host whose router may be away. Any user there may have
	// the tunnel's port, so the probe is not sent, and counts as lost.
	mayLeakCookie bool
}

// newProbe builds the next probe for a candidate, and records it as sent and unanswered. Each probe has a new source port,
// which is reused only after minutes, when filters on the path have forgotten it.
//
// A probe must fail wherever a client's connection would. So unless the mode is fixed, an L2 probe has a source address
// that no machine has, which a source filter at this host's switch port drops. Its reply comes to this host's own
// address, and so matches no SYN that a firewall has seen. The direct reply to a tunnelled probe matches no such SYN
// either. A firewall that must see both directions of a flow drops these replies.
//
// That is too strict for a firewall that both hosts share. An operator who knows better sets "path: link".
func (x *probedPath) newProbe(c *candidate, now time.Time) probe {
	x.probeCount++
	offset := uint16(x.probeCount<<2 | uint32(c.mode)) // the lowest two bits tell the reflector the mode
	port := datapath.FirstProbePort + offset%datapath.ProbePortCount
	*x.sent.slotOf(port) = sendTime{port, now}
	c.lastPort = port
	c.unanswered++
	fields := header.TCPFields{Seq: c.seq, Flags: header.SYN, Window: datapath.ProbeWindow}
	source := x.from
	if c.mode == dpr.L2 && x.onlyMode == dpr.NoPath {
		source = datapath.ForeignSource(x.key.frontend)
	}
	if c.mode == dpr.TunnelAndBack || source != x.from {
		fields.Ack = x.tag
	}
	p := datapath.NewSegment(netip.AddrPortFrom(source, port), x.services[0].Frontend, fields)
	p.Peer = x.peer
	p.Verdict = dpr.ToPeer
	return probe{Packet: p, mode: c.mode, mtu: c.mtu, mayLeakCookie: x.silent && !x.replying && c.mode != dpr.L2}
}

// modeOfPort returns the mode that a probe's source port encodes.
func modeOfPort(port uint16) dpr.ForwardingMode {
	return dpr.ForwardingMode(port) & dpr.TunnelAndBack
}
