package handshake

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
)

// A SYN that finds its host full waits in a queue on its entry host. The queue works in rounds. In each round it calls
// its first SYNs: it takes them out, and the engine sends each to one host. A SYN that is refused returns to its old
// position. Each such return halves the next round. If some SYNs of a round have not returned, the next round may take
// one SYN more. So a queue keeps up even if connections are short, and slots become free quickly.
//
// A peer that has answered "full" gets no further SYNs from the queue until it sends an invitation, its message that a
// slot is free. While all hosts are full, the queue runs a round only every 250 ms, to try one peer whose invitation
// may have been lost.
//
// Rounds skip the SYN of a client that has stopped retransmitting it; see silence.go.
//
// Limit: a queue fills its own host first, so a peer's slot may stay free for some rounds. If a peer's SYN-ACK has not
// reached a client, the queue takes that peer for full until its next retry.

const (
	// MaxWait is how long a SYN may wait in a queue.
	MaxWait = 10 * time.Second
	// queueShare limits the queues: together they may hold the SYNs of 1/queueShare of the Table's cells. Most cells
	// must be left for the handshakes that may need a redispatch.
	queueShare = 8
	// retryInterval is how often a queue sends a SYN to one full peer that has not reported a free slot, since the
	// peer's invitation may have been lost.
	retryInterval = 250 * time.Millisecond
	// avoidTime is how long a queued SYN avoids a host that has refused it without being full. The client itself would
	// retransmit the SYN no sooner.
	avoidTime = firstSYNPause
	// After a round, a queue waits for the hosts' refusals before it sends more SYNs. It waits as long as the last
	// answer "full" took to come, but at least minRound and at most maxRound.
	minRound, maxRound = time.Millisecond, 200 * time.Millisecond
)

// A Queue names the SYNs of a service that wait for the same connection slots. If IsBound is set, their clients have
// sticky sessions, and wait for the slots of Host. Otherwise they take a slot of any host.
type Queue struct {
	Service uint16
	Host    flowstate.PeerID
	IsBound bool
}

// A Cause says why a SYN joins a queue, or returns there.
type Cause uint8

// The causes.
const (
	AllFull     Cause = iota // all hosts are believed to be full, or earlier SYNs are waiting
	HostFull                 // the host that got the SYN has no free slot
	HostRefuses              // the host that got the SYN has refused it, but is not full, and may take others
	FitsNoHost               // a host may have a free slot, but has refused this SYN lately, or must not get it
)

type queue struct {
	waiting []*Handshake       // in the order of their arrival
	length  *atomic.Int32      // counts the SYNs in all queues of the service
	full    []flowstate.PeerID // the peers that were full, and have sent no invitation since; the first is retried next
	// inviters are the hosts that have told this queue of a free slot, and have not been found full since.
	inviters []flowstate.PeerID

	due, retryAt time.Duration // the times of the next round, and of the next try at a full peer
	reconsiderAt time.Duration // when the SYNs that are passed over get another turn
	round        time.Duration // how long a round waits for refusals
	size         int           // how many SYNs the next round takes out; 0 counts as 1
	numAway      int           // how many SYNs of the last round have not returned to the queue
	isInvited    bool          // an invitation has come since the last round began
	mayRetry     bool
}

// HasQueues reports whether any queue exists. If not, no SYN is waiting, and none has just left a queue to which it may
// return. It takes no lock.
func (t *Table) HasQueues() bool { return t.hasQueues.Load() }

// HasWaiting reports whether a queue has a SYN that a new one must not overtake. The SYNs of clients that have stopped
// retransmitting do not count, since those clients have probably given up.
func (t *Table) HasWaiting(name Queue, now time.Duration) bool {
	if !t.HasQueues() {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	q := t.queues[name]
	return q != nil && q.firstAudible(now) != nil
}

// Wait puts a SYN that no host has at present into the queue name, or returns it to its old position there. length is
// the service's count of queued SYNs, which the queue keeps up to date. If the queues are full, Wait ends the handshake
// and returns false.
func (t *Table) Wait(hs *Handshake, name Queue, why Cause, length *atomic.Int32, now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	needsRoom := t.numInQueues >= len(t.cells)/queueShare && !hs.HasWaited()
	if needsRoom && !t.evictSilent(now) {
		hs.End(now)
		return false
	}
	q := t.queues[name]
	if q == nil {
		q = &queue{length: length, round: minRound, retryAt: now + retryInterval}
		t.queues[name] = q
		t.hasQueues.Store(true)
	}
	hs.fitsNoHost = why == FitsNoHost
	hs.isPassedOver = hs.fitsNoHost
	q.insert(hs)
	t.numInQueues++
	for _, tried := range hs.tries[:hs.numTries] {
		if tried.isAbandoned() && !name.IsBound { // A peer that did not answer would not answer the next SYNs either.
			q.markFull(tried.host)
		}
	}
	switch why {
	case HostFull:
		q.markFull(hs.Host())
	case FitsNoHost:
		q.endInvitation(conntrack.ThisHost)
	}
	if hs.HasWaited() {
		wasUnanswered := hs.HasAbandoned() || hs.WasRetransmitted()
		if why == HostFull && !wasUnanswered { // The wait for a host that did not answer is no round-trip time.
			q.round = min(max(now-hs.calledAt, minRound), maxRound)
		}
		q.noteReturn(why, now)
	} else if first := q.firstAudible(now); first == nil || first == hs || first.isPassedOver {
		// No SYN ahead of this one is waiting for a slot, so a host may have one: run a round at once.
		q.due = now
	}
	t.schedule(max(q.due, 1))
	hs.wait(name, why, now)
	return true
}

func (q *queue) markFull(host flowstate.PeerID) {
	if host != conntrack.ThisHost && !slices.Contains(q.full, host) {
		q.full = append(q.full, host)
	}
	q.endInvitation(host)
}

// insert puts a SYN into the queue, in the order of arrival. The SYNs of one batch of packets have the same time of
// arrival. A new SYN goes behind those with its time. A SYN that returns goes before them, since it was taken from the
// front.
func (q *queue) insert(hs *Handshake) {
	after := hs.arrived
	if !hs.HasWaited() {
		after++
	}
	i, _ := slices.BinarySearchFunc(q.waiting, after, func(other *Handshake, at time.Duration) int { return cmp.Compare(other.arrived, at) })
	q.waiting = slices.Insert(q.waiting, i, hs)
	q.length.Add(1)
	hs.isInQueue = true
}

// noteReturn is called when a SYN of the last round returns to the queue. It halves the size of the next round, and
// sets the time of that round.
func (q *queue) noteReturn(why Cause, now time.Duration) {
	q.numAway = max(q.numAway-1, 0)
	q.size /= 2
	switch {
	case why == AllFull && !q.isInvited:
		q.sleep()
	case q.numAway > 0:
		q.due = min(q.due, now+q.round)
	default:
		q.due = now
	}
}

// sleep postpones the next round until a full peer may be tried again, or the first SYN has waited for MaxWait. An
// invitation wakes the queue earlier.
func (q *queue) sleep() { q.due = min(q.retryAt, q.waiting[0].arrived+MaxWait) }

// reconsider gives the SYNs that rounds have been skipping, because no host would take them (FitsNoHost), their turn
// again.
func (q *queue) reconsider() {
	for _, hs := range q.waiting {
		hs.isPassedOver = false
	}
}

// endInvitation notes that a host which had reported a free slot has none any more. An invitation gives a turn even to
// the SYNs that no host would take before (FitsNoHost). Once all hosts that have sent one are full again, rounds go
// back to skipping those SYNs. Otherwise, with a peer that refuses all clients, each free slot would make the engine
// process the whole queue.
func (q *queue) endInvitation(host flowstate.PeerID) {
	i := slices.Index(q.inviters, host)
	if i < 0 {
		return
	}
	if q.inviters = slices.Delete(q.inviters, i, i+1); len(q.inviters) == 0 {
		for _, hs := range q.waiting {
			hs.isPassedOver = hs.fitsNoHost
		}
	}
}

// TakeRetry returns a full peer to which a queue may send one SYN although that peer has reported no free slot, since
// its invitation may have been lost. It returns a peer at most once in 250 ms (retryInterval), and the full peers take
// turns.
func (t *Table) TakeRetry(name Queue) (peer flowstate.PeerID, found bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	q := t.queues[name]
	if q == nil || !q.mayRetry || len(q.full) == 0 {
		return 0, false
	}
	q.mayRetry = false
	peer = q.full[0]
	q.full = append(slices.Delete(q.full, 0, 1), peer)
	return peer, true
}

// AppendFull appends the peers that must get no SYN from a queue, since they were full or silent, and have not reported
// a free slot since.
func (t *Table) AppendFull(hosts []flowstate.PeerID, name Queue) []flowstate.PeerID {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q := t.queues[name]; q != nil {
		hosts = append(hosts, q.full...)
	}
	return hosts
}

// Invite tells the queues of a service that the hosts for which hasRoom returns true have a free slot. Each queue that
// may use such a host stops treating it as full, and runs a round at once.
func (t *Table) Invite(service uint16, hasRoom func(flowstate.PeerID) bool, now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name, q := range t.queues {
		waitsForOther := name.IsBound && !hasRoom(name.Host)
		if name.Service != service || waitsForOther {
			continue
		}
		for _, host := range append(q.full, conntrack.ThisHost) {
			if hasRoom(host) && !slices.Contains(q.inviters, host) {
				q.inviters = append(q.inviters, host)
			}
		}
		q.full = slices.DeleteFunc(q.full, hasRoom)
		q.isInvited = true
		q.reconsider()
		if len(q.waiting) > 0 {
			t.wakeQueue(q, now)
		}
	}
}

func (t *Table) wakeQueue(q *queue, now time.Duration) {
	q.due = min(q.due, now)
	t.schedule(max(q.due, 1))
}

// callQueues runs a round of each queue whose time has come, and deletes the queues that have stayed empty. It returns
// the time of the next round, or 0 if there is no queue.
func (t *Table) callQueues(now time.Duration) (earliest time.Duration) {
	for name, q := range t.queues {
		switch {
		case q.due > now:
		case len(q.waiting) == 0:
			delete(t.queues, name)
			continue
		default:
			t.callRound(q, now)
		}
		if earliest == 0 || q.due < earliest {
			earliest = q.due
		}
	}
	t.hasQueues.Store(earliest != 0)
	return earliest
}

// callRound runs one round of a queue: it takes out the first SYNs, so that the engine sends them to hosts. It also
// takes out those at the front that have waited for MaxWait, whose clients the engine refuses.
func (t *Table) callRound(q *queue, now time.Duration) {
	if hasMoved := q.numAway > 0; hasMoved {
		q.size = min(q.size, q.numAway) + 1
	}
	q.numAway = 0
	q.isInvited = false
	if now >= q.retryAt {
		q.mayRetry = true
		q.retryAt = now + retryInterval
		if first := q.firstAudible(now); first != nil {
			first.isPassedOver = false
		}
	}
	if now >= q.reconsiderAt {
		q.reconsiderAt = now + avoidTime
		q.inviters = q.inviters[:0] // The hosts that are still listed have refused SYNs without being full.
		q.reconsider()
	}

	before := len(q.waiting)
	silentAge := q.minSilentAge(now)
	isBlocked := false // The round also stops at a handshake that a caller is using, so that no SYN overtakes it.
	q.waiting = slices.DeleteFunc(q.waiting, func(hs *Handshake) (isCalled bool) {
		isBlocked = isBlocked || q.numAway == max(q.size, 1) || hs.isTaken()
		if isBlocked {
			return false
		}
		yields := hs.isSilent(now) && now-hs.arrived < silentAge
		isSkipped := hs.isPassedOver || yields
		if isSkipped && !hs.HasWaitedTooLong(now) {
			return false
		}
		t.call(q, hs, now)
		return true
	})
	q.length.Add(int32(len(q.waiting) - before))
	t.numInQueues += len(q.waiting) - before

	switch {
	case len(q.waiting) == 0:
		q.due = now + replyTime // The empty queue is kept while its last SYNs may return; see SeeksSlot.
	case q.numAway == 0 && !isBlocked:
		q.sleep()
	default:
		q.due = now + q.round
	}
}

// call is for a SYN that a round takes out of its queue. It makes the handshake's timer expire now, so that TakeDue
// gives the SYN to the engine.
func (t *Table) call(q *queue, hs *Handshake, now time.Duration) {
	hs.isInQueue = false
	if hs.stage != Waiting { // The handshake has ended: a sync has told of a connection on the same ports.
		return
	}
	if !hs.HasWaitedTooLong(now) {
		q.numAway++
	}
	hs.calledAt = now
	hs.startTimer(now)
	t.list(hs)
}

// SeeksSlot reports whether the saved SYN is in a queue, or has just left one and may return there. A further SYN of
// the client, with the sequence number isn, must then be sent to no host. Otherwise two hosts might accept the client:
// one by the saved SYN, and another by the client's retransmission.
func (hs *Handshake) SeeksSlot(isn uint32, now time.Duration) bool {
	mayReturn := hs.HasWaited() && now-hs.calledAt < replyTime && hs.isn == isn
	return hs.isInQueue || mayReturn
}
