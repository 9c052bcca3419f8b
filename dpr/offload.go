package dpr

import (
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flowstate"
)

const (
	// maxSweepFlows limits how many offloaded flows one Tick looks at. That many take some milliseconds, so a round
	// over a million flows takes a quarter of a minute.
	maxSweepFlows = 16384
	// sweepInterval is the least time between the starts of two rounds.
	sweepInterval = time.Second
	// An RPC costs as much as several connections. So while new flows keep coming, and between fewEnded and manyEnded
	// have ended, the queries about these are batched, and made only once in endedQueryInterval.
	endedQueryInterval  = 4 * time.Second
	fewEnded, manyEnded = 16, 1024
)

// A sweep looks at all offloaded flows, round after round. Flows do not record when they were reviewed: what to do
// follows from the time since the last round.
type sweep struct {
	mu               sync.Mutex
	began, lastBegan time.Duration // of this round and the last one, since epoch
	lastEndedRound   time.Duration // when the last round began that queried ended flows
	endedRound       time.Duration // the time since then for this round, or 0 if it makes no such queries
	sawNew           bool          // the round has seen a flow that has just begun or ended
	next             func() (FlowRecord, bool)
	stop             func() // nil between rounds
	seen             [flowstate.Count]int32
	last             [flowstate.Count]atomic.Int32 // what the last complete round saw, for Stats
}

// sweepOffloaded queries peers about offloaded flows, and deletes those that are over.
func (e *Engine) sweepOffloaded(now time.Duration) {
	s := &e.offloadSweep
	s.mu.Lock() // the router calls this, and so does anybody who reconfigures
	defer s.mu.Unlock()
	if e.cfg.Offload == nil || s.stop == nil && now-s.began < sweepInterval {
		return
	}
	if s.stop == nil {
		s.begin(now)
		s.next, s.stop = iter.Pull(e.cfg.Offload.Flows())
	}
	w := e.schedule.Load()
	for range min(maxSweepFlows, e.queries.free()) { // a full queue must be taken first
		f, more := s.next()
		if !more {
			for state := range s.last {
				s.last[state].Store(s.seen[state])
			}
			s.end()
			return
		}
		s.seen[f.State]++
		round := s.began - s.lastBegan
		s.sawNew = s.sawNew || f.Age < sweepInterval
		if f.State == flowstate.Closing || f.State == flowstate.Closed {
			round = s.endedRound
		}
		e.reviewOffloaded(e.view.Load(), w, &f, round) // an earlier view may not have the flow's peer
	}
}

// begin begins a round.
func (s *sweep) begin(now time.Duration) {
	ended := s.last[flowstate.Closing].Load() + s.last[flowstate.Closed].Load()
	postpones := s.sawNew && fewEnded <= ended && ended <= manyEnded && now-s.lastEndedRound < endedQueryInterval
	s.lastBegan, s.began, s.sawNew, s.endedRound = s.began, now, false, 0
	if !postpones {
		s.lastEndedRound, s.endedRound = now, now-s.lastEndedRound
	}
}

func (s *sweep) end() {
	if s.stop != nil {
		s.stop()
	}
	s.next, s.stop, s.seen = nil, nil, [flowstate.Count]int32{}
}

// reviewOffloaded decides about one offloaded flow. round is the time since the last round.
func (e *Engine) reviewOffloaded(v *view, w *reviewSchedule, f *FlowRecord, round time.Duration) {
	p, now := v.peer(f.Peer), time.Duration(e.lastTick.Load())
	var (
		peerRemoved  = f.Peer != 0 && p == nil
		serverFailed = f.Proto == UDP && v.isServerFailing(f)
	)
	// An Offload does not record confirmations, so any of its flows may have had one.
	facts := flowFacts{
		state: f.State, age: f.Age, idle: f.Idle, round: round, timeout: w.timeout[f.State],
		presumedOpen: true, abandoned: peerRemoved || serverFailed,
	}
	if f.State == flowstate.Embryonic {
		// Its client may repeat the SYN for ever, and so is never idle. And ages are only to the second, but the
		// repetition of a lost SYN must have had time to arrive.
		facts.idle, facts.age = f.Age, max(f.Age-time.Second, 0)
	}
	if p != nil && f.Proto == TCP {
		facts.server = p.facts(e.cfg.QueryPeers, now)
	}
	switch facts.nextAction() {
	case expireFlow:
		e.cfg.Offload.Delete(f)
	case queryFlow:
		e.enqueueQuery(p, now, FlowQuery{FlowKey: f.FlowKey, Generation: f.Generation})
	}
}

// isServerFailing reports whether the server of an offloaded flow is known to be down.
func (v *view) isServerFailing(f *FlowRecord) bool {
	return slices.ContainsFunc(v.services, func(s *service) bool { return s != nil && s.Name == f.Service && s.isFailing(v, f.Peer) })
}
