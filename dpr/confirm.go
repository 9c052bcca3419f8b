package dpr

import (
	"iter"
	"net/netip"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/tracking"
)

// The entry host sees only what clients send, and a client's ACK proves nothing, since it
// may be forged. Nor does it see a server's reset. So it asks the serving hosts, which have
// the sockets: after lookSoon about flows that nobody has confirmed, and after lookLater of
// silence about others, then again after twice, four times and eight times as long.
const (
	// lookSoon is longer than most handshakes and many connections take, so those cost no
	// question.
	lookSoon = time.Second
	// lookLater keeps counts right to within seconds, at one question for each silence of
	// that length.
	lookLater = 15 * time.Second
	// lookLast is when a peer is asked about a connection that its client has reset: the
	// server may have ignored the reset (RFC 5961, section 3.2).
	lookLast = 5 * time.Second
	// silence is how long questions to a peer may go unanswered before the peer counts as
	// one that does not answer. It is many round trips, and less than the life of an
	// unconfirmed flow.
	silence = 10 * time.Second
	// maxQuestions limits the questions waiting to be taken. The rest are asked later.
	maxQuestions = 4096
)

// A watch says when flows of each state are checked, and how often before they expire.
type watch struct {
	every  [numStates]time.Duration
	rounds [numStates]uint16 // 1: only when they expire
	limit  [numStates]time.Duration
}

// newWatch divides the timeouts into rounds. Without confirmation each is one round.
func newWatch(t *Timeouts, confirm bool) *watch {
	w := &watch{every: t.byClass(), limit: t.byClass()}
	for state, limit := range w.every {
		w.rounds[state] = 1
		if look := lookEvery(FlowState(state)); confirm && look > 0 && limit > look {
			w.every[state] = look
			w.rounds[state] = uint16((limit + look - 1) / look)
		}
	}
	return w
}

// questions are waiting to be sent to peers.
type questions struct {
	mu   sync.Mutex
	list []tracking.Question
	own  []flowtable.Key // for this host's sockets
}

// room returns how many more questions fit.
func (q *questions) room() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return maxQuestions - len(q.list)
}

// idle decides about an entry that had no packet for another round, or that is still
// unconfirmed after one.
func (e *Engine) idle(entry *flowtable.Entry) (flowtable.Class, bool) {
	w, now := e.watch.Load(), time.Duration(e.ticked.Load())
	p, state := e.view.Load().peer(PeerID(entry.Peer())), FlowState(entry.Class())
	busy := state == Unconfirmed && entry.Flags()&heard != 0
	entry.Unmark(heard)
	if busy && entry.Waits() > 8 {
		entry.SetWaits(4 + entry.Waits()%4) // far from its end, and in step with due
	}
	entry.SetWaits(entry.Waits() + 1)
	last := entry.Waits() >= w.rounds[state]
	switch {
	case state == Unconfirmed && (busy || last) && p != nil && !p.answers(now):
		entry.SetWaits(0)
		return flowtable.Class(Established), true // nobody says otherwise
	case last:
		return entry.Class(), false
	case entry.Flags()&denied != 0 || !due(state, entry.Waits()):
	case p != nil:
		e.ask(p, entry, now)
	case entry.Peer() == 0 && e.cfg.Steering != nil:
		e.questions.mu.Lock()
		e.questions.own = append(e.questions.own, entry.Key)
		e.questions.mu.Unlock()
	}
	return entry.Class(), true
}

// due reports whether to ask about a flow that was idle for so many rounds: whenever the
// number has doubled, and often enough before the flow expires that lost answers do no
// harm.
func due(s FlowState, rounds uint16) bool {
	if lookEvery(s) == lookSoon {
		return rounds <= 2 || rounds%4 == 0
	}
	return rounds&(rounds-1) == 0 || rounds >= 256 && rounds%16 == 0
}

// askSockets looks up the flows of this host that are due in its sockets. After an error they are asked about
// again.
func (e *Engine) askSockets(now time.Time) {
	e.questions.mu.Lock()
	keys := e.questions.own
	e.questions.own = nil
	e.questions.mu.Unlock()
	lives, _ := e.lookUpSockets(keys)
	for i, life := range lives {
		shard, entry := e.table.Find(&keys[i])
		if entry != nil && entry.Peer() == 0 {
			e.applyLife(e.view.Load(), shard, entry, life, e.millis(now))
		}
		shard.Unlock()
	}
}

// lookUpSockets returns the states of the sockets of flows in the table.
func (e *Engine) lookUpSockets(keys []flowtable.Key) ([]tracking.Life, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	inner := make([]Ends, len(keys))
	for i := range keys {
		inner[i] = e.findInner(&keys[i])
	}
	return e.cfg.Steering.Lives(inner)
}

// Lives sets lives[i] to the state of the connection flows[i], which a peer has redirected here.
func (e control) Lives(flows []tracking.Question, lives []tracking.Life) error {
	var doubtful []flowtable.Key
	var at []int
	v := e.view.Load()
	for i, f := range flows {
		key, _ := v.keyOf(TCP, f.Client, f.Dialled) // no flow has the zero key
		shard, entry := e.table.Find(&key)
		life, sure := lifeOf(entry)
		shard.Unlock()
		lives[i] = life
		if !sure && e.cfg.Steering != nil {
			doubtful, at = append(doubtful, key), append(at, i)
		}
	}
	found, err := e.lookUpSockets(doubtful)
	for i, life := range found {
		lives[at[i]] = life
	}
	return err
}

// lifeOf returns what an entry, which may be nil, says about a connection that this host serves.
func lifeOf(entry *flowtable.Entry) (life tracking.Life, sure bool) {
	if entry == nil || entry.Peer() != 0 {
		return tracking.Gone, true
	}
	switch FlowState(entry.Class()) {
	case Embryonic:
		return tracking.Opening, true
	case Closed:
		return tracking.Gone, entry.Flags()&denied != 0
	case Established:
		return tracking.Open, entry.Flags()&counted != 0
	}
	return tracking.Open, false
}

func (e *Engine) ask(p *peer, entry *flowtable.Entry, now time.Duration) {
	e.put(p, now, tracking.Question{
		Client:  netip.AddrPortFrom(addrOf(entry.Key.Client), entry.Key.ClientPort),
		Dialled: e.view.Load().at(&entry.Key),
	})
}

// put adds a question for a peer, unless the list is full or the peer never answers.
func (e *Engine) put(p *peer, now time.Duration, q tracking.Question) {
	e.questions.mu.Lock()
	defer e.questions.mu.Unlock()
	if p.mute || len(e.questions.list) == maxQuestions {
		return
	}
	p.listener.waiting.CompareAndSwap(0, max(1, int64(now)))
	p.listener.queried.Store(int64(now))
	q.Peer = p.id
	e.questions.list = append(e.questions.list, q)
}

// Questions appends the questions that are new since the last call to list, and returns it:
// at most 4096 after each Tick, and none unless Options.Confirm is set. If a question or its
// answer gets lost, the question comes again.
func (e control) Questions(list []tracking.Question) []tracking.Question {
	e.questions.mu.Lock()
	defer e.questions.mu.Unlock()
	list = append(list, e.questions.list...)
	e.questions.list = e.questions.list[:0]
	return list
}

// Redirected iterates over a question for each connection that a peer serves, as far as this host knows. It
// leaves out new ones, whose SYN may still be on its way.
func (e control) Redirected() iter.Seq[tracking.Question] {
	isOpen := func(s FlowState) bool { return s == Unconfirmed || s == Established || s == Closing }
	return func(yield func(tracking.Question) bool) {
		if e.cfg.Offload != nil {
			for f := range e.cfg.Offload.Flows() {
				if f.Peer != 0 && isOpen(f.State) && !yield(tracking.Question{Peer: f.Peer, Client: f.Client, Dialled: f.Dialled, Mark: f.Mark}) {
					return
				}
			}
		}
		for entry := range e.table.All() {
			if entry.Peer() == 0 || !isOpen(FlowState(entry.Class())) {
				continue
			}
			ends := e.view.Load().outerEnds(&entry.Key)
			if !yield(tracking.Question{Peer: PeerID(entry.Peer()), Client: ends.Client, Dialled: ends.Frontend}) {
				return
			}
		}
	}
}

// SetLife tells the engine how the peer answered a question. An answer changes nothing if
// the flow is unknown or belongs to another peer by now. Gone takes the flow out of the
// counts and lets it expire soon, but its packets still go to the peer. A packet that opens
// or continues a connection brings the flow back, since it may have been on its way when
// the peer answered.
func (e control) SetLife(q *tracking.Question, life tracking.Life, now time.Time) {
	v := e.view.Load()
	p := v.peer(q.Peer)
	if p == nil || life == tracking.Unsaid {
		return
	}
	p.listener.waiting.Store(0)
	if key, service := v.keyOf(TCP, q.Client, q.Dialled); service != nil {
		shard, entry := e.table.Find(&key)
		defer shard.Unlock()
		if entry != nil && PeerID(entry.Peer()) == q.Peer {
			e.applyLife(v, shard, entry, life, e.millis(now))
		}
	}
	if life == tracking.Gone && e.cfg.Offload != nil { // even if the service was removed: no timeout ends the flow
		e.cfg.Offload.Forget(&tracking.Carried{Proto: TCP, Client: q.Client, Dialled: q.Dialled, Peer: q.Peer, Mark: q.Mark})
	}
}
