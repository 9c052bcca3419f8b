package handshake

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
)

// A SYN whose host is full waits in a line. A line calls its first SYNs in rounds, the engine offers each to one host, and
// those that are refused return to their position. A round without a refusal makes the next one larger, so a line keeps up
// with short connections. A host that is full is left alone until it invites the line. When all are, the line sleeps.

const (
	// MaxWait is how long a SYN may wait in a line.
	MaxWait = 10 * time.Second
	// lineShare says which part of the slots may wait in lines. Most must be left to other handshakes.
	lineShare = 8
	// retryInterval is how often a line tries one host without an invitation, which may have been lost.
	retryInterval = 250 * time.Millisecond
	// avoidTime is how long a SYN avoids a host that has refused it without being full. Its client would retry no sooner.
	avoidTime = firstSYNPause
	// minRound and maxRound limit how long a round waits for refusals. Between them, that is as long as the last one took.
	minRound, maxRound = time.Millisecond, 200 * time.Millisecond
)

// A Line names the SYNs that wait for the same places: those of one host if IsBound is set, and otherwise those of any.
type Line struct {
	Service uint16
	Host    flowstate.PeerID
	IsBound bool
}

// A Cause says why a SYN joins a line, or returns there.
type Cause uint8

// The causes.
const (
	AllFull     Cause = iota // no host is left to try, or others are waiting
	HostFull                 // the host of its try has no place
	HostRefuses              // that host has refused this SYN, and may take others
	FitsNoHost               // a host may have room, but not for this SYN
)

type line struct {
	slots  []*Slot            // in the order of their arrival
	length *atomic.Int32      // of all lines of the service
	full   []flowstate.PeerID // the peers that were full and have not invited it since; the first is retried next
	// inviters are the hosts that have invited it, and have not been found full since.
	inviters []flowstate.PeerID

	due, retryAt time.Duration // of the next round, and of the next try without an invitation
	reconsiderAt time.Duration
	round        time.Duration
	size         int  // how many SYNs the next round calls; 0 counts as 1
	numAway      int  // those of the last round that have not returned
	isInvited    bool // since the last round began
	mayRetry     bool
}

// HasLines reports whether any SYN may be waiting, or may just have been called.
func (t *Table) HasLines() bool { return t.hasLines.Load() }

// HasWaiting reports whether a new SYN would overtake others.
func (t *Table) HasWaiting(name Line) bool {
	if !t.HasLines() {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.lines[name]
	return l != nil && len(l.slots) > 0
}

// Wait puts a SYN that no host has into a line, and counts it in length. It ends the handshake and returns false if there is
// no room.
func (t *Table) Wait(hs *Slot, name Line, why Cause, length *atomic.Int32, now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.numInLines >= len(t.slots)/lineShare && !hs.HasWaited() {
		hs.End(now)
		return false
	}
	l := t.lines[name]
	if l == nil {
		l = &line{length: length, round: minRound, retryAt: now + retryInterval}
		t.lines[name] = l
		t.hasLines.Store(true)
	}
	for _, tried := range hs.tries[:hs.numTries] {
		if tried.isAbandoned() && !name.IsBound { // A silent peer would swallow the next SYNs.
			l.markFull(tried.host)
		}
	}
	if why == HostFull {
		l.markFull(hs.Host())
	}
	hs.fitsNoHost = why == FitsNoHost
	hs.isPassedOver = hs.fitsNoHost
	l.insert(hs)
	t.numInLines++
	switch why {
	case HostFull:
		l.endInvitation(hs.Host())
	case FitsNoHost:
		l.endInvitation(conntrack.ThisHost)
	}
	if hs.HasWaited() {
		l.noteReturn(why, now-hs.calledAt, now)
	} else if len(l.slots) == 1 || l.hasPassedOver() {
		l.due = now
	}
	t.schedule(max(l.due, 1))
	hs.wait(name, why, now)
	return true
}

func (l *line) markFull(host flowstate.PeerID) {
	if host != conntrack.ThisHost && !slices.Contains(l.full, host) {
		l.full = append(l.full, host)
	}
}

// insert puts a SYN at its position. Those of one batch have arrived at the same time, and one that returns was their first.
func (l *line) insert(hs *Slot) {
	after := hs.arrived
	if !hs.HasWaited() {
		after++
	}
	i, _ := slices.BinarySearchFunc(l.slots, after, func(other *Slot, at time.Duration) int { return cmp.Compare(other.arrived, at) })
	l.slots = slices.Insert(l.slots, i, hs)
	l.length.Add(1)
	hs.isInLine = true
}

// noteReturn makes the next round smaller, since a SYN has returned after some time, and says when it is.
func (l *line) noteReturn(why Cause, took, now time.Duration) {
	l.numAway = max(l.numAway-1, 0)
	l.size /= 2
	if why == HostFull {
		l.round = min(max(took, minRound), maxRound)
	}
	switch {
	case why == AllFull && !l.isInvited:
		l.sleep()
	case l.numAway > 0:
		l.due = min(l.due, now+l.round)
	default:
		l.due = now
	}
}

func (l *line) sleep() { l.due = min(l.retryAt, l.slots[0].arrived+MaxWait) }

// hasPassedOver reports whether the line may sleep although a host has room.
func (l *line) hasPassedOver() bool { return l.slots[0].isPassedOver }

// reconsider lets the SYNs that have fitted no host be called again.
func (l *line) reconsider() {
	for _, hs := range l.slots {
		hs.isPassedOver = false
	}
}

// endInvitation notes that a host has no room any more. Once no inviter has, the other SYNs that have fitted no host need not
// be called. Otherwise a peer that refuses everybody would make each free place cost a call of the whole line.
func (l *line) endInvitation(host flowstate.PeerID) {
	i := slices.Index(l.inviters, host)
	if i < 0 {
		return
	}
	if l.inviters = slices.Delete(l.inviters, i, i+1); len(l.inviters) == 0 {
		for _, hs := range l.slots {
			hs.isPassedOver = hs.fitsNoHost
		}
	}
}

// TakeRetry returns a full peer that a line may try without an invitation, once in each retryInterval.
func (t *Table) TakeRetry(name Line) (peer flowstate.PeerID, found bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.lines[name]
	if l == nil || !l.mayRetry || len(l.full) == 0 {
		return 0, false
	}
	l.mayRetry = false
	peer = l.full[0]
	l.full = append(slices.Delete(l.full, 0, 1), peer)
	return peer, true
}

// AppendFull appends the hosts that a line is to leave alone.
func (t *Table) AppendFull(hosts []flowstate.PeerID, name Line) []flowstate.PeerID {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[name]; l != nil {
		hosts = append(hosts, l.full...)
	}
	return hosts
}

// Invite wakes the lines of a service, since the hosts for which hasRoom returns true have a free place.
func (t *Table) Invite(service uint16, hasRoom func(flowstate.PeerID) bool, now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name, l := range t.lines {
		waitsForOther := name.IsBound && !hasRoom(name.Host)
		if name.Service != service || waitsForOther {
			continue
		}
		for _, host := range append(l.full, conntrack.ThisHost) {
			if hasRoom(host) && !slices.Contains(l.inviters, host) {
				l.inviters = append(l.inviters, host)
			}
		}
		l.full = slices.DeleteFunc(l.full, hasRoom)
		l.isInvited = true
		l.reconsider()
		if len(l.slots) > 0 {
			l.due = min(l.due, now)
			t.schedule(max(l.due, 1))
		}
	}
}

// callLines runs the rounds that are due. It returns when the next one is, or 0 if there is no line.
func (t *Table) callLines(now time.Duration) (earliest time.Duration) {
	for name, l := range t.lines {
		switch {
		case l.due > now:
		case len(l.slots) == 0:
			delete(t.lines, name)
			continue
		default:
			t.callRound(l, now)
		}
		if earliest == 0 || l.due < earliest {
			earliest = l.due
		}
	}
	t.hasLines.Store(earliest != 0)
	return earliest
}

// callRound takes the first SYNs out of a line, with all that have waited too long.
func (t *Table) callRound(l *line, now time.Duration) {
	if hasMoved := l.numAway > 0; hasMoved {
		l.size = min(l.size, l.numAway) + 1
	}
	l.numAway = 0
	l.isInvited = false
	if now >= l.retryAt {
		l.mayRetry = true
		l.retryAt = now + retryInterval
		l.slots[0].isPassedOver = false
	}
	if now >= l.reconsiderAt {
		l.reconsiderAt = now + avoidTime
		l.inviters = l.inviters[:0] // Those that are left have refused without being full.
		l.reconsider()
	}

	before := len(l.slots)
	isBlocked := false // The order is worth waiting for a slot that is in use.
	l.slots = slices.DeleteFunc(l.slots, func(hs *Slot) (isCalled bool) {
		isBlocked = isBlocked || l.numAway == max(l.size, 1) || hs.isTaken()
		if isBlocked {
			return false
		}
		if hs.isPassedOver && !hs.HasWaitedTooLong(now) {
			return false
		}
		t.call(l, hs, now)
		return true
	})
	l.length.Add(int32(len(l.slots) - before))
	t.numInLines += len(l.slots) - before

	switch {
	case len(l.slots) == 0:
		l.due = now + replyTime // The line stays for the SYNs that may return, and for SeeksPlace.
	case l.numAway == 0 && !isBlocked:
		l.sleep()
	default:
		l.due = now + l.round
	}
}

// call makes the timer of a SYN expire that leaves its line.
func (t *Table) call(l *line, hs *Slot, now time.Duration) {
	hs.isInLine = false
	if hs.stage != Waiting { // A sync has brought a connection on its ports.
		return
	}
	if !hs.HasWaitedTooLong(now) {
		l.numAway++
	}
	hs.calledAt = now
	hs.startTimer(now)
	t.list(hs)
}

// SeeksPlace reports whether a further SYN on the handshake's ports must go nowhere. If it did, two hosts might accept the
// client: one the saved SYN, which is in a line or may return there, and another the client's copy.
func (hs *Slot) SeeksPlace(isn uint32, now time.Duration) bool {
	mayReturn := hs.HasWaited() && now-hs.calledAt < replyTime && hs.isn == isn
	return hs.isInLine || mayReturn
}
