package dpr

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

const (
	// maxSavedSYN holds an IPv6 header and the longest TCP header.
	maxSavedSYN = header.IPv6Len + 60
	// maxHandshakes bounds the table. A new SYN replaces the one with the same hash, unless that is being rescued.
	maxHandshakes = 1 << 13
	// rescueTime is how long a rescue may take. It allows for the loss of a SYN-ACK.
	rescueTime = 4 * time.Second
)

// handshakeTable has two slots for each hash. Whoever has locked a flow's shard may take the flow's handshake by find or
// saveSYN, and use it without the table's lock until release. Meanwhile all others leave its slot alone.
type handshakeTable struct {
	due atomic.Int64 // the earliest due time; 0 if none is waiting
	// wake tells the Router that TakeDeferred is due earlier than it was.
	wake chan struct{}

	mu      sync.Mutex
	slots   []handshake
	waiting []*handshake // those that may have a due time
}

// A handshake is a slot of the table: a saved SYN, and what has become of it.
type handshake struct {
	progress
	// The slot is taken while these differ. Most releases need no lock.
	takes     uint32
	releases  atomic.Uint32
	isWaiting bool // it is among the waiting ones

	gso    GSO
	length uint8
	syn    [maxSavedSYN]byte
}

func (s *handshake) isTaken() bool { return s.takes != s.releases.Load() }

// isBusy reports whether the slot must not go to another flow.
func (s *handshake) isBusy(now time.Duration) bool {
	return s.isTaken() || s.stage > stageSent && now-s.since < rescueTime
}

func (t *handshakeTable) init(maxFlows int) {
	n := min(maxFlows, maxHandshakes)
	t.wake, t.slots, t.waiting = make(chan struct{}, 1), make([]handshake, n), make([]*handshake, 0, n)
}

// slot returns the one of a key's two slots that has the key. Otherwise it returns the first, unless that is busy.
func (t *handshakeTable) slot(key *flowtable.Key, hash uint64, now time.Duration) *handshake {
	n := uint64(len(t.slots))
	first, second := &t.slots[hash>>32%n], &t.slots[(hash>>32+1)%n]
	if first.key != *key && (second.key == *key || first.isBusy(now)) {
		return second
	}
	return first
}

// find takes a flow's handshake, or returns nil.
func (t *handshakeTable) find(key *flowtable.Key, hash uint64) *handshake {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.slot(key, hash, 0)
	if s.key != *key || s.stage == stageFree {
		return nil
	}
	s.takes++
	return s
}

// saveSYN begins a handshake and takes it. It returns nil if there is no room.
func (t *handshakeTable) saveSYN(p *Packet, j *job, now time.Duration) *handshake {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.slot(j.key, *j.hash, now)
	isBusy := s.key != *j.key && s.isBusy(now)
	if isBusy || j.hdr.Fragment || j.hdr.Len-j.hdr.PayloadLen > maxSavedSYN {
		return nil
	}
	s.takes++
	s.progress = progress{key: *j.key, isn: j.hdr.Seq, stage: stageSent, since: now}
	saved, h := *p, *j.hdr
	saved.Buf, saved.Off = s.syn[:], 0
	copy(saved.Buf, p.Bytes())
	stripSYNData(&saved, &h, p.Bytes()[h.Len-h.PayloadLen:h.Len])
	s.gso, s.length = saved.GSO, uint8(saved.Len)
	return s
}

// release gives a handshake back, which may be nil, and lets its timer run.
func (t *handshakeTable) release(s *handshake) {
	if s == nil {
		return
	}
	if s.due != 0 {
		t.mu.Lock()
		defer t.mu.Unlock()
		if !s.isWaiting {
			s.isWaiting, t.waiting = true, append(t.waiting, s)
		}
		if earliest := t.due.Load(); earliest == 0 || int64(s.due) < earliest {
			t.due.Store(int64(s.due))
			cadence.Signal(t.wake)
		}
	}
	s.releases.Add(1)
}

// isDue reports whether some handshake may need attention.
func (t *handshakeTable) isDue(now time.Duration) bool {
	due := t.due.Load()
	return due != 0 && due <= int64(now)
}

// takeDue copies the SYNs of the handshakes that need attention into packets, and returns their number.
func (t *handshakeTable) takeDue(pkts []Packet, now time.Duration) (n int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var earliest time.Duration
	t.waiting = slices.DeleteFunc(t.waiting, func(s *handshake) bool {
		if s.isTaken() { // release puts it back
			s.isWaiting = false
			return true
		}
		if s.due != 0 && s.due <= now && n < len(pkts) {
			p := &pkts[n]
			*p = Packet{Buf: p.Buf, Off: min(Headroom, len(p.Buf)), GSO: s.gso}
			p.Len, s.wasDue, s.due = copy(p.Buf[p.Off:], s.syn[:s.length]), s.due, 0
			n++
		}
		s.isWaiting = s.due != 0
		if s.isWaiting && (earliest == 0 || s.due < earliest) {
			earliest = s.due
		}
		return !s.isWaiting
	})
	t.due.Store(int64(earliest))
	return n
}

// resumeHandshakes fills packets with the SYNs that are to be sent now, and returns their number.
func (b *batch) resumeHandshakes(pkts []Packet) (n int) {
	j := &b.jobs[0]
	for n == 0 && len(pkts) > 0 && b.engine.handshakes.isDue(b.now) {
		for i := range b.engine.handshakes.takeDue(pkts, b.now) {
			p := &pkts[i]
			j.slot, j.predicted = 0, fromClient // so that it is hashed
			b.parse(p, j)
			if j.service == nil || b.view.foreign[j.key.Addr] {
				continue
			}
			b.decider.onTimer(p, j, b.decider.lockFlow(j, 0))
			j.shard.Unlock()
			if p.Verdict != ToEngine {
				b.settleVerdict(p, j.hdr)
				pkts[n], pkts[i] = pkts[i], pkts[n]
				n++
			}
		}
	}
	return n
}
