package probe

import (
	"fmt"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

const (
	// probeFall is how many probes in a row are lost before the path counts as broken.
	probeFall = 3
	// lossyProbeFall replaces probeFall on a lossy path, and on all paths while this host's link may be lossy. They would
	// otherwise break or change their modes by chance. So a path that really breaks meanwhile is noticed that much later.
	lossyProbeFall = 20
	// baseMTU is the length of the probes that every working path carries (RFC 791; RFC 8899, section 5.1.2).
	baseMTU = 576
	// searchSteps is the greatest number of probes in one round of the search for an MTU. They are longer than what is
	// known to fit by 1, 2, 4 and so on bytes.
	searchSteps = 13
)

// Why a path is not OK.
const (
	whyProbing = "the host is new or was silent, and is being probed"
	whyNoReply = "no reply comes from the frontend: the path is blocked in at least one direction, or the peer does not accept that address," +
		" which must be in its alias_prefixes if it is on another network"
	// A peer may report an address of its configuration without having it.
	whySharedNoReply = "no reply comes from the frontend, which both hosts list: one of them does not have it now," +
		" which is no fault if it moves between hosts, as with VRRP; or else the path is blocked"
	whyFixedMode = "no reply comes by %v, and the configuration allows no other forwarding mode: unblock that one, or remove path;" +
		" a frontend on another network than addr needs the tunnel, and must be in the peer's alias_prefixes"
)

// A candidate is one forwarding mode and MTU that a path may use, with the state of its probes.
type candidate struct {
	mode    dpr.ForwardingMode
	mtu     int    // the probes' length, unless the route's MTU is smaller; 0 if it awaits a search's result
	seq     uint32 // the SYN's sequence number, which identifies the reply
	pending int    // probes since the last reply
	ok      bool   // a reply has come, and fewer than probeFall probes were lost since

	hasWorked  bool   // it has been ok at some time; only then are lost probes a sign of a lossy path
	lastPort   uint16 // the source port of its last probe
	unanswered int    // probes without a reply, since the last reply that came in time
}

// candidateModes lists what to try, best first: each mode with full-size packets, with the longest ones that a search
// has got through, and with those that always fit. This is path MTU discovery by the packetization layer (RFC 8899). It
// believes no ICMP errors, so a stranger cannot make a path look narrow.
var candidateModes = [...]candidate{
	{mode: dpr.L2, mtu: dpr.MaxPacket}, {mode: dpr.Tunnel, mtu: dpr.MaxPacket}, {mode: dpr.TunnelAndBack, mtu: dpr.MaxPacket},
	{mode: dpr.L2}, {mode: dpr.Tunnel}, {mode: dpr.TunnelAndBack},
	{mode: dpr.L2, mtu: baseMTU}, {mode: dpr.Tunnel, mtu: baseMTU}, {mode: dpr.TunnelAndBack, mtu: baseMTU},
}

// handleReply records the reply to a probe, takes its round-trip time, and evaluates the path anew. If the reply shows
// that earlier probes were lost, it schedules a measurement of the loss. It ignores a reply that matches no path.
func (p *pathTable) handleReply(h *header.Packet, now time.Time, log func(*probedPath)) {
	seq := h.Ack - 1
	x := p.bySeq[seq]
	if x == nil {
		return
	}
	if h.Source().Addr() != x.key.frontend || h.Destination().Addr() != x.from {
		return
	}
	p.repliedAt.Store(x.key.peer, now)
	p.timeReply(x, h.DstPort, now)
	matches := func(c candidate) bool { return c.seq == seq }
	showsLoss := false
	if i := slices.IndexFunc(x.candidates, matches); i >= 0 {
		c := &x.candidates[i]
		showsLoss = c.countReply(h.DstPort)
		c.pending = 0
		c.ok = true
		c.hasWorked = true
	} else { // each number in bySeq belongs to a candidate or to a trial
		trial := slices.IndexFunc(x.trials[:], matches)
		x.raiseSize(x.trials[trial].mtu)
	}
	p.evaluatePath(x, log)
	if showsLoss {
		p.suspectLoss(x, true)
	}
}

// evaluatePath updates a path's state after a round of probes, or a reply.
func (p *pathTable) evaluatePath(x *probedPath, log func(*probedPath)) {
	fall := probeFall
	if p.lossTo(x.key.peer) > 0 || p.suspectsLink() {
		fall = lossyProbeFall
	}
	for i := range x.candidates {
		if c := &x.candidates[i]; c.pending >= fall {
			c.ok = false
		}
	}
	p.setBest(x, x.findBest())

	relays := slices.ContainsFunc(x.candidates, func(c candidate) bool { return c.ok && x.testsRelay(&c) })
	if relays != x.relays {
		x.relays = relays
		p.outdated = true
	}

	// A new path works from its first reply on, but it is broken only once all its fast probes are lost.
	isConclusive := x.best != nil || x.hasResult
	if why := p.describeProblem(x); isConclusive && why != x.why {
		x.why = why
		x.hasResult = true
		p.outdated = true
		log(x)
	}
}

// findBest returns the first candidate that works and may be used, or nil.
func (x *probedPath) findBest() *candidate {
	for i := range x.candidates {
		if c := &x.candidates[i]; c.ok && x.mayUse(c) {
			return c
		}
	}
	return nil
}

// setBest makes a path use a candidate, which may be nil. It starts or ends the search for the MTU.
func (p *pathTable) setBest(x *probedPath, best *candidate) {
	wasBroken := x.best == nil
	if best != x.best {
		x.best = best
		p.outdated = true
	}
	if best == nil {
		x.searches = 0
		return
	}
	switch {
	case best.mtu == dpr.MaxPacket:
		x.searches = 0
	case best.mtu != x.size, wasBroken:
		x.searches = probeFall + 1
	}
	x.size = best.mtu
	p.updateMTU(x)
}

// raiseSize is called when a probe of the MTU search with the length size has got a reply. If the path works and size
// exceeds x.size, raiseSize gives that length to the candidates whose MTU comes from the search.
func (x *probedPath) raiseSize(size int) {
	if x.best == nil || size <= x.size {
		return
	}
	// The candidates come in three groups with the same modes: full-size, searched, and of the length baseMTU.
	modes := len(x.candidates) / 3
	searched := x.candidates[modes : 2*modes]
	base := x.candidates[2*modes:]
	for i := range searched {
		if x.size == baseMTU { // the search begins, and its candidates go on from what the shortest ones have found
			searched[i].ok = base[i].ok
			searched[i].pending = base[i].pending
		}
		searched[i].mtu = size
	}
}

// updateMTU sets the MTU of a path's flows to x.size. During a search, however, the MTU does not fall below the IPv6
// minimum of 1280, which nearly all paths carry, unless it is lower already. The reason is that a search begins far
// below the likely result, and clients remember a small MTU for minutes.
func (p *pathTable) updateMTU(x *probedPath) {
	mtu := x.size
	if x.searches > 0 {
		mtu = max(mtu, min(x.mtu, header.IPv6MinMTU))
	}
	if mtu != x.mtu {
		x.mtu = mtu
		p.outdated = true
	}
}

// describeProblem returns why a path does not work, or "" if it does.
func (p *pathTable) describeProblem(x *probedPath) string {
	switch {
	case x.best != nil:
		return ""
	case x.silent:
		return whyProbing
	case x.shared:
		return whySharedNoReply
	case p.fixedMode != dpr.NoPath:
		return fmt.Sprintf(whyFixedMode, p.fixedMode)
	}
	return whyNoReply
}

func (x *probedPath) mayUse(c *candidate) bool {
	return x.onlyMode == dpr.NoPath || c.mode == x.onlyMode
}

func (x *probedPath) testsRelay(c *candidate) bool {
	return c.mode == dpr.TunnelAndBack && c.mtu == x.size
}

func (x *probedPath) lacksTunnel() bool {
	hasWorked := func(c candidate) bool { return c.hasWorked }
	hasRelayed := func(c candidate) bool { return c.hasWorked && c.mode == dpr.TunnelAndBack }
	return slices.ContainsFunc(x.candidates, hasWorked) && !slices.ContainsFunc(x.candidates, hasRelayed)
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
