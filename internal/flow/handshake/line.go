package handshake

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
)

// A SYN whose host is full waits in a line. Nobody announces a free place. Instead a line calls its first SYNs in rounds,
// the engine offers each to one host, and those that are refused return to their position. A round without a refusal makes
// the next one larger and sooner. So a line that moves keeps up with short connections, and one that stands costs little.

const (
	// MaxWait is how long a SYN may wait in a line.
	MaxWait = 10 * time.Second
	// lineShare says which part of the slots may wait in lines. Most must be left to other handshakes.
	lineShare = 8
	// minPause and maxPause limit the time from a refusal to the next round. The latter decides what a line costs.
	minPause, maxPause = 125 * time.Microsecond, 8 * time.Millisecond
	// minRound and maxRound limit how long a round waits for refusals. Between them, that is as long as the last one took.
	minRound, maxRound = time.Millisecond, 200 * time.Millisecond
)

// A Line names the SYNs that wait for the same places: those of one host if IsBound is set, and otherwise those of any.
type Line struct {
	Service uint16
	Host    flowstate.PeerID
	IsBound bool
}

type line struct {
	slots  []*Slot            // in the order of their arrival
	length *atomic.Int32      // of all lines of the service
	full   []flowstate.PeerID // the hosts that have refused a SYN since ForgetFull

	due          time.Duration // of the next round
	pause, round time.Duration
	size         int // how many SYNs the next round calls
	numAway      int // those of the last round that have not returned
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

// Wait puts a SYN that no host has into a line, and counts it in length. If it has had a try, that host has refused it.
// Wait ends the handshake and returns false if there is no room.
func (t *Table) Wait(hs *Slot, name Line, length *atomic.Int32, now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.numInLines >= len(t.slots)/lineShare && !hs.HasWaited() {
		hs.End(now)
		return false
	}
	l := t.lines[name]
	if l == nil {
		l = &line{length: length, pause: minPause, round: minRound, size: 1}
		t.lines[name] = l
		t.hasLines.Store(true)
	}
	if hs.HasTried() && !slices.Contains(l.full, hs.Host()) {
		l.full = append(l.full, hs.Host())
	}
	switch {
	case hs.HasWaited():
		l.numAway--
		l.size = max(l.size/2, 1)
		l.round = min(max(now-hs.calledAt, minRound), maxRound)
		l.due = now + l.pause
	case len(l.slots) == 0:
		l.due = now + minPause
	}
	t.schedule(l.due)

	l.insert(hs)
	t.numInLines++
	hs.wait(name, now)
	return true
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

// AppendFull appends the hosts that have refused a line's SYNs since ForgetFull.
func (t *Table) AppendFull(hosts []flowstate.PeerID, name Line) []flowstate.PeerID {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[name]; l != nil {
		hosts = append(hosts, l.full...)
	}
	return hosts
}

// ForgetFull lets a line try all hosts again.
func (t *Table) ForgetFull(name Line) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[name]; l != nil {
		l.full = l.full[:0]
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

// callRound takes the first SYNs out of a line, with all that have waited too long, and makes their timers expire.
func (t *Table) callRound(l *line, now time.Duration) {
	if hasMoved := l.numAway > 0; hasMoved {
		l.size++
		l.pause = max(l.pause/4, minPause)
	} else {
		l.pause = min(l.pause*2, maxPause)
	}
	l.numAway = 0

	n := 0
	for _, hs := range l.slots {
		if hs.isTaken() || l.numAway == l.size {
			break
		}
		n++
		hs.isInLine = false
		if hs.stage != Waiting {
			continue
		}
		if !hs.HasWaitedTooLong(now) {
			l.numAway++
		}
		hs.calledAt = now
		hs.startTimer(now)
		t.list(hs)
	}
	l.slots = slices.Delete(l.slots, 0, n)
	l.length.Add(int32(-n))
	t.numInLines -= n

	l.size = min(l.size, l.numAway+1) // A short line has not shown that there is room for more.
	l.due = now + l.round
	if len(l.slots) == 0 {
		l.due = now + replyTime // The line stays for the SYNs that may return, and for SeeksPlace.
	}
}

// SeeksPlace reports whether a further SYN on the handshake's ports must go nowhere. If it did, two hosts might accept the
// client: one the saved SYN, which is in a line or may return there, and another the client's copy.
func (hs *Slot) SeeksPlace(isn uint32, now time.Duration) bool {
	mayReturn := hs.HasWaited() && now-hs.calledAt < replyTime
	return hs.isInLine || mayReturn && hs.isn == isn
}
