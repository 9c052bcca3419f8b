package dpr_test

import (
	"fmt"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// This file has the properties that the model of connection slots requires. They are judged by packets and sockets alone.

type slotProperty string

const (
	limitHolds      slotProperty = "1: no ACK takes a server beyond its limit"
	handshakesLapse slotProperty = "2: no half-open connection holds a slot after three ticks"
	slotsAreUsed    slotProperty = "3: no slot stays free while a client waits for it"
	sharesAreFair   slotProperty = "4: equal entry hosts get shares within a factor of two, or three if connections are short"
	allEnds         slotProperty = "5: each client is served or refused, and all counts return to 0"
)

// slotLapse is three ticks of the clock of slots, which a router advances once in each period.
const slotLapse = 3<<30*time.Nanosecond + cadence.Period

// retryOfPeers is how long a queue takes to try each peer that it takes for full.
const retryOfPeers = (numSlotHosts - 1) * 250 * time.Millisecond

// slotCoverage counts what has happened in all histories.
type slotCoverage struct{ redirected, queued, full, refused, lateACKs int }

func (w *slotWorld) violate(p slotProperty, format string, args ...any) {
	w.t.Fatalf("property %s: at %v, %s", p, w.now, fmt.Sprintf(format, args...))
}

// checkLimit is called when an ACK has opened a socket. A router cannot check a handshake that is older than itself; see
// limit_presumed.go.
func (h *slotHost) checkLimit(opened *slotSocket) {
	if opened.client.entry != h {
		h.seen.redirected++
	}
	if h.now-opened.since > slotLapse {
		h.seen.lateACKs++
	}
	checked := 0
	for _, k := range h.server.open {
		if !k.isUnchecked {
			checked++
		}
	}
	if checked > h.limit && !opened.isUnchecked && !opened.inheritsSlot {
		h.violate(limitHolds, "%s has %d connections at a limit of %d, with %v", h.name, checked, h.limit, opened.key.Client)
	}
}

// countHolders returns the most slots that may be taken, and how many half-open sockets are too old for one.
func (h *slotHost) countHolders() (holders, lapsed int) {
	for _, k := range h.server.handshakes {
		if k.mayHoldSlot() {
			holders++
		} else if k.state == socketHalfOpen {
			lapsed++
		}
	}
	return holders + len(h.server.open), lapsed
}

// blameFor returns the property that is violated if a slot is taken although it should be free.
func blameFor(lapsed int) slotProperty {
	if lapsed > 0 {
		return handshakesLapse
	}
	return slotsAreUsed
}

// checkFull is called when a host answers a SYN with "full".
func (h *slotHost) checkFull() {
	h.seen.full++
	if holders, lapsed := h.countHolders(); holders < h.limit {
		h.violate(blameFor(lapsed), "%s says that it is full, with %d of %d slots taken and %d older handshakes", h.name, holders, h.limit, lapsed)
	}
}

// noteAdmission is called when a server accepts a SYN.
func (h *slotHost) noteAdmission(c *slotClient) {
	if !c.wasAdmitted() && h.now-c.firstHeard > h.maxIdleTime() {
		h.seen.queued++
	}
	if !c.wasAdmitted() {
		c.entry.placedAt = h.now
	}
	c.admittedBy = h
	h.blockedSince = h.now
}

// maxIdleTime is how long a slot may stay free.
func (w *slotWorld) maxIdleTime() time.Duration { return 3*w.maxRoundTrip() + 5*time.Millisecond }

func (w *slotWorld) maxRoundTrip() time.Duration { return 2 * millis(slices.Max(w.LinkMillis[:])) }

// checkFreeSlots requires that a host with a free slot soon admits somebody, if a client waits. blockedSince is when the
// host last admitted a client, or could not have. A queue works in rounds, so it may fill other hosts first; see package handshake.
func (w *slotWorld) checkFreeSlots() {
	if w.LossPercent > 0 || w.JitterMillis > 0 {
		return
	}
	isCalm := !slices.ContainsFunc(w.hosts[:], (*slotHost).hasJustFailed)
	for _, h := range w.hosts {
		holders, lapsed := h.countHolders()
		if !isCalm || h.isDraining || holders >= h.limit {
			h.blockedSince = w.now
		}
		if w.now-h.blockedSince <= w.maxIdleTime() {
			continue
		}
		for _, c := range w.dialing {
			stuckFor := w.now - max(h.blockedSince, c.lastHeard, c.entry.placedAt)
			if h.isDoubtedBy[c.entry.index] {
				stuckFor -= retryOfPeers
			}
			if c.waitsAudibly() && stuckFor > w.maxIdleTime() {
				w.violate(blameFor(lapsed), "%s has had a free slot since %v, with %d older handshakes, while %v waits at %s",
					h.name, h.blockedSince, lapsed, c.from, c.entry.name)
			}
		}
	}
}

// hasJustFailed reports whether a host may have lost or refused a SYN that has not been sent again.
func (h *slotHost) hasJustFailed() bool {
	const recovery = 2 * time.Second
	hasRestarted := h.routerSince > 0 && h.now < h.routerSince+recovery
	wasDown := h.server.downUntil > 0 && h.now < h.server.downUntil+recovery
	return h.router == nil || hasRestarted || wasDown
}

// waitsAudibly reports whether a client's entry host has its SYN, and its next one is not overdue. A SYN on reused
// ports may be in no queue until its client retransmits it: it follows the earlier connection, or the earlier SYN is queued.
// A client that has waited through a restart of the router may be skipped, too, since the length of its wait is unknown.
// A SYN that a peer's restart has lost has left its queue, and only its client sends it again, as after any loss.
func (c *slotClient) waitsAudibly() bool {
	if !c.wasHeard || c.isSYNLost || c.wasAdmitted() || c.reusesPort || c.since < c.entry.routerSince {
		return false
	}
	return c.now-c.lastHeard < 1250*time.Millisecond+(c.lastHeard-c.firstHeard)*9/8
}

// timeOut is called when a client has used up its retransmissions.
func (c *slotClient) timeOut() {
	if !c.isDeaf() && !c.mayBeLost {
		c.violate(allEnds, "%v has timed out", c.from)
	}
	c.giveUp()
}

// checkEnd requires that the counts of a cluster without sockets return to 0. An engine may take hours to learn of an end
// that it has missed, so the ticks become rare.
func (w *slotWorld) checkEnd() {
	for rounds := 0; slices.ContainsFunc(w.hosts[:], (*slotHost).countsFlows); rounds++ {
		if rounds == 1000 {
			w.violate(allEnds, "flows still count")
		}
		w.now += 15 * time.Second
		w.run(cadence.Period)
	}
	w.run(slotLapse)
	w.checkSlotsAreFree()
}

func (h *slotHost) countsFlows() bool {
	engine := h.router.Engine
	counts := []int{int(engine.Live("", "web").Load()), engine.Stats().Services["web"].Queued}
	for _, other := range h.hosts {
		counts = append(counts, engine.Control().Load.Open(other.name, "web"))
	}
	return slices.ContainsFunc(counts, func(n int) bool { return n != 0 })
}

// checkSlotsAreFree requires that each host admits just as many new clients as its limit.
func (w *slotWorld) checkSlotsAreFree() {
	for _, h := range w.hosts {
		if h.isDraining {
			w.toggleDrain(h)
		}
	}
	for _, h := range w.hosts {
		for range h.limit + 1 {
			w.dial(slotEvent{Host: h.index, Chosen: h.index, Millis: 60_000}, nil)
		}
	}
	w.run(100 * time.Millisecond)
	for _, h := range w.hosts {
		if holders, _ := h.countHolders(); holders != h.limit {
			w.violate(allEnds, "%s admits %d new clients at a limit of %d", h.name, holders, h.limit)
		}
	}
}

// checkShares compares how many clients of each entry host were served. work is how long a connection lasts on average.
func (w *slotWorld) checkShares(served [numSlotHosts]int, work time.Duration) {
	factor := 2
	if isShort := work < 30*w.maxRoundTrip(); isShort { // see slots.Reservations
		factor = 3
	}
	if slices.Max(served[:]) > factor*slices.Min(served[:]) {
		w.violate(sharesAreFair, "their shares are %v", served)
	}
}
