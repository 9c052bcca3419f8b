package dpr

import (
	"iter"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/tracking"
)

// maxQuestions limits the questions waiting to be taken. The rest are asked later.
const maxQuestions = 4096

// A watch has the timeout of each state, and the length of the rounds after which the table's idle flows
// are looked at.
type watch struct{ limit, every [numStates]time.Duration }

// maxRounds is less than an entry can count.
const maxRounds = 1 << 15

// newWatch divides the timeouts into rounds. Without confirmation each is one round.
func newWatch(t *Timeouts, confirm bool) *watch {
	w := &watch{every: t.byClass(), limit: t.byClass()}
	for state, limit := range w.limit {
		look := lookEvery(FlowState(state))
		if !confirm || look == 0 {
			continue
		}
		if isConfirmed(FlowState(state)) {
			look = min(look, limit/retriesPerTimeout)
		}
		w.every[state] = min(limit, max(look, limit/maxRounds, time.Millisecond))
	}
	return w
}

// isConfirmed reports whether a flow of the table gets into the state only if its connection is taken to exist.
func isConfirmed(s FlowState) bool { return s == Established || s == Closing }

// questions are waiting to be sent to peers.
type questions struct {
	urgent chan struct{}

	mu   sync.Mutex
	list []flowQuery
	own  []flowtable.Key // for this host's sockets
}

// room returns how many more questions fit.
func (q *questions) room() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return maxQuestions - len(q.list)
}

// reviewEntry decides about an entry that had no packet for another round, or that is still unconfirmed after
// one. It returns the entry's next class, and whether it stays.
func (e *Engine) reviewEntry(entry *flowtable.Entry) (flowtable.Class, bool) {
	v, now := e.view.Load(), time.Duration(e.ticked.Load())
	facts, p := e.countRound(entry), v.peer(PeerID(entry.Peer()))
	switch {
	case p != nil: // the flows of a peer that is gone stay, so that their packets get a reset
		facts.server = p.describe(e.cfg.QueryPeers, now)
	case entry.Peer() == 0:
		facts.server = serverFacts{canQuery: e.cfg.Steering != nil, sinceRecovery: forever}
	}
	isOpen := lookEvery(facts.state) != 0 && entry.Flags()&denied == 0
	facts.server.canQuery = facts.server.canQuery && isOpen && (p == nil || v.canFind(&entry.Key))
	switch fate := facts.judge(); {
	case fate == expireFlow:
		return entry.Class(), false
	case fate == establishFlow:
		entry.SetWaits(0)
		return flowtable.Class(Established), true
	case fate == queryFlow && p != nil:
		ends := v.outerEnds(&entry.Key)
		e.put(p, now, flowQuery{FlowKey: ends})
	case fate == queryFlow:
		e.questions.mu.Lock()
		e.questions.own = append(e.questions.own, entry.Key)
		e.questions.mu.Unlock()
	}
	return entry.Class(), true
}

// countRound adds a round to those that an entry has waited, and returns the times that follow from them.
func (e *Engine) countRound(entry *flowtable.Entry) flowFacts {
	w, state := e.watch.Load(), FlowState(entry.Class())
	busy := state == Unconfirmed && entry.Flags()&heard != 0
	entry.Unmark(heard)
	if cycle := uint16(longestPauseUnconfirmed / lookSoon); busy && entry.Waits() > 2*cycle {
		entry.SetWaits(cycle + entry.Waits()%cycle) // far from its timeout, and in step with its queries
	}
	entry.SetWaits(entry.Waits() + 1)
	f := flowFacts{state: state, round: w.every[state], timeout: w.limit[state], presumedOpen: isConfirmed(state)}
	waited := time.Duration(entry.Waits()) * f.round
	if !busy {
		f.idle = waited
	}
	if !f.presumedOpen {
		f.age = waited
	}
	return f
}

// canFind reports whether a response about a connection would lead to its entry. It does not once the service or
// the address is gone.
func (v *view) canFind(key *flowtable.Key) bool {
	ends := v.outerEnds(key)
	found, service := v.keyOf(TCP, ends)
	return service != nil && found == *key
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
func (e *Engine) lookUpSockets(keys []flowtable.Key) ([]tracking.SocketState, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	inner := make([]FlowKey, len(keys))
	for i := range keys {
		inner[i] = e.findInner(&keys[i])
	}
	return e.cfg.Steering.SocketStates(inner)
}

// SocketStates sets lives[i] to the state of the connection flows[i], which a peer has redirected here.
func (e control) SocketStates(flows []FlowKey, lives []tracking.SocketState) error {
	var doubtful []flowtable.Key
	var at []int
	v := e.view.Load()
	for i, f := range flows {
		key, _ := v.keyOf(TCP, f) // no flow has the zero key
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
func lifeOf(entry *flowtable.Entry) (life tracking.SocketState, sure bool) {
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

// put adds a question for a peer, unless the list is full.
func (e *Engine) put(p *peer, now time.Duration, q flowQuery) {
	e.questions.mu.Lock()
	defer e.questions.mu.Unlock()
	if len(e.questions.list) == maxQuestions {
		return
	}
	p.listener.waiting.CompareAndSwap(0, max(1, int64(now)))
	p.listener.queried.Store(int64(now))
	q.Peer = p.id
	e.questions.list = append(e.questions.list, q)
}

// TakeQueries appends the questions that are new since the last call to list, and returns it:
// at most 4096 after each Tick, and none unless Options.QueryPeers is set. If a question or its
// answer gets lost, the question comes again.
func (e control) TakeQueries(list []flowQuery) []flowQuery {
	e.questions.mu.Lock()
	defer e.questions.mu.Unlock()
	list = append(list, e.questions.list...)
	e.questions.list = e.questions.list[:0]
	return list
}

// UrgentQueries is signalled when a client waits for the response to one of the Questions.
func (e control) UrgentQueries() <-chan struct{} { return e.questions.urgent }

// RedirectedFlows iterates over a question for each connection that a peer serves, as far as this host knows. It
// leaves out new ones, whose SYN may still be on its way.
func (e control) RedirectedFlows() iter.Seq[flowQuery] {
	isOpen := func(s FlowState) bool { return s == Unconfirmed || s == Established || s == Closing }
	return func(yield func(flowQuery) bool) {
		if e.cfg.Offload != nil {
			for f := range e.cfg.Offload.Flows() {
				if f.Peer != 0 && isOpen(f.State) && !yield(flowQuery{Peer: f.Peer, FlowKey: f.FlowKey, Generation: f.Generation}) {
					return
				}
			}
		}
		for entry := range e.table.All() {
			if entry.Peer() == 0 || !isOpen(FlowState(entry.Class())) {
				continue
			}
			ends := e.view.Load().outerEnds(&entry.Key)
			if !yield(flowQuery{Peer: PeerID(entry.Peer()), FlowKey: ends}) {
				return
			}
		}
	}
}

// SetSocketState tells the engine how the peer answered a question. An answer changes nothing if
// the flow is unknown or belongs to another peer by now. Gone takes the flow out of the
// counts and lets it expire soon, but its packets still go to the peer. A packet that opens
// or continues a connection brings the flow back, since it may have been on its way when
// the peer answered.
func (e control) SetSocketState(q *flowQuery, life tracking.SocketState, now time.Time) {
	v := e.view.Load()
	p := v.peer(q.Peer)
	if p == nil || life == tracking.Unknown {
		return
	}
	p.noteResponse(time.Duration(e.ticked.Load()))
	if key, service := v.keyOf(TCP, q.FlowKey); service != nil {
		shard, entry := e.table.Find(&key)
		defer shard.Unlock()
		e.releaseParked(&key, e.clock(now))
		if entry != nil && PeerID(entry.Peer()) == q.Peer {
			e.applyLife(v, shard, entry, life, e.millis(now))
		}
	}
	if life == tracking.Gone && e.cfg.Offload != nil { // even if the service was removed: no timeout ends the flow
		e.cfg.Offload.Delete(&flowRecord{Proto: TCP, FlowKey: q.FlowKey, Peer: q.Peer, Generation: q.Generation})
	}
}
