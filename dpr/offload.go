package dpr

import (
	"iter"
	"math/bits"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// An Offload carries flows outside of the engine, as a program in the kernel does. The
// engine decides about a flow once. After that it sees only those of the flow's packets
// that are fragments or need an answer from the engine. The engine keeps no entries for
// carried flows. Only the Offload does, so it may outlive the engine, and the next engine
// goes on with its flows.
//
// All methods may be called from several goroutines at once. Carry and Find are called under a
// lock of the flow table and must not call the engine.
type Offload interface {
	// Carry starts to carry a flow to f.Peer, including its first packet, which goes back
	// to the device that it came from. If a flow with the same ports exists, the new one
	// goes to the same host: Carry then changes f.Peer. known says whether the flow existed
	// before, ok whether it is carried. If it is not, for lack of room or of a path to the
	// peer, it is served here.
	Carry(f *Carried) (known, ok bool)
	// Find sets f.Peer to the host that serves the flow with f's ends, and reports whether
	// there is one.
	Find(f *Carried) bool
	// Flows iterates over the flows, in no order. One that comes or goes meanwhile may be
	// seen or not, and one that stays is seen once. After a start, it leaves out flows of
	// hosts that have not been heard from yet.
	Flows() iter.Seq[Carried]
	// Forget stops carrying a flow, unless a new one has begun on its ports.
	Forget(f *Carried)
	// Counters returns the counters of a service's flows that the host serves. An empty
	// host is this one. The pointer stays the same for the Offload's life.
	Counters(host, service string) *Counters
}

// Counters count the flows of one service that an Offload carries to one host, or that
// peers handed to this host.
type Counters struct {
	// Live is the number of flows that no packet has ended, Open the number of all known
	// flows. They differ because packets that end a flow may be forged.
	Live, Open atomic.Int32
	// Entered is the number of connections that peers handed to this host, or that this
	// host handed to the peer.
	Entered atomic.Uint32
	// Again is the number of connections that reused the ports of a carried flow, and went
	// to its host without asking the engine.
	Again atomic.Uint32
	// Kept is the number of TCP connections that the Offload left to this host without
	// asking the engine. It may do so until Kept reaches KeepUntil; see lb.Keeper. Both may
	// wrap.
	Kept, KeepUntil atomic.Uint32
}

// A Carried is a flow that an Offload carries, or is about to carry.
type Carried struct {
	// Service is the service's name.
	Service string
	// Proto is the service's protocol.
	Proto Proto
	// Client is the client's address and port, Dialled the address and port that it
	// dialled.
	Client, Dialled netip.AddrPort
	// Peer serves the flow; 0 is this host.
	Peer PeerID
	// ISN is the sequence number of the client's SYN.
	ISN uint32
	// State is Embryonic, Established or Closing for TCP, UDPNew or UDPFlow for UDP.
	State FlowState
	// Age is the time since the flow entered its state, Idle the time since its last
	// packet, both to the second.
	Age, Idle time.Duration
	// Mark distinguishes the flow from later ones on the same ports.
	Mark uint32
	// Inner has the ends that the server sees. Only the serving host knows them.
	Inner Ends
}

// Ends are the two ends of a flow.
type Ends struct {
	// Client is the client's address and port, and Frontend is the service's.
	Client, Frontend netip.AddrPort
}

const (
	// sweepFlows limits how many carried flows one Tick looks at. That many take some
	// milliseconds, so a round over a million flows takes a quarter of a minute.
	sweepFlows = 16384
	// sweepEvery is the least time between the starts of two rounds.
	sweepEvery = time.Second
)

// A sweep looks at all carried flows, round after round. Flows do not record when they were
// looked at: what to do follows from the time since the last round.
type sweep struct {
	mu            sync.Mutex
	began, before time.Duration // of this round and the last one, since epoch
	next          func() (Carried, bool)
	stop          func() // nil between rounds
	seen          [numStates]int32
	last          [numStates]atomic.Int32 // what the last complete round saw, for Stats
}

// sweep asks about carried flows and forgets those that are over.
func (e *Engine) sweep(now time.Duration) {
	s := &e.carried
	s.mu.Lock() // the router calls this, and so does anybody who reconfigures
	defer s.mu.Unlock()
	if e.cfg.Offload == nil || s.stop == nil && now-s.began < sweepEvery {
		return
	}
	if s.stop == nil {
		s.before, s.began = s.began, now
		s.next, s.stop = iter.Pull(e.cfg.Offload.Flows())
	}
	w := e.watch.Load()
	for range min(sweepFlows, e.questions.room()) { // when the questions are full, the peers are asked first
		f, more := s.next()
		if !more {
			for state := range s.last {
				s.last[state].Store(s.seen[state])
			}
			s.end()
			return
		}
		s.seen[f.State]++
		e.review(e.view.Load(), w, &f, s.began-s.before) // an earlier view may not have the flow's peer
	}
}

func (s *sweep) end() {
	if s.stop != nil {
		s.stop()
	}
	s.next, s.stop, s.seen = nil, nil, [numStates]int32{}
}

// review decides about one carried flow. round is the time since the last round.
func (e *Engine) review(v *view, w *watch, f *Carried, round time.Duration) {
	p, now := v.peer(f.Peer), time.Duration(e.ticked.Load())
	canQuery := e.cfg.Confirm && f.Proto == TCP && p != nil
	idle := f.Idle
	if f.State == Embryonic { // its client may repeat the SYN for ever, and so is never idle
		idle = f.Age
	}
	var (
		peerRemoved    = f.Peer != 0 && p == nil
		serverFailed   = (f.Proto == UDP || f.State == Embryonic) && v.failed(f)
		timedOut       = idle >= w.limit[f.State]
		peerResponsive = canQuery && p.answers(now)
		queryDue       = doubled(f.Age, round, f.State.firstLook()) || doubled(f.Idle, round, lookLater)
	)
	switch {
	case peerRemoved, serverFailed, timedOut && !peerResponsive:
		e.cfg.Offload.Forget(f)
	case canQuery && (queryDue || p.owesResponse(now)):
		// An unresponsive peer is queried, too, since only a response ends that state.
		e.put(p, now, Question{Client: f.Client, Dialled: f.Dialled, mark: f.Mark})
	}
}

// failed reports whether the server of a carried flow is known to be down.
func (v *view) failed(f *Carried) bool {
	return slices.ContainsFunc(v.services, func(s *service) bool { return s != nil && s.Name == f.Service && s.fails(v, f.Peer) })
}

// firstLook is the age at which a peer is first asked about a carried flow. Flows that have
// ended are asked about sooner: most are gone by then, and their clients may want to use
// the ports again. For a new flow, the SYN may have been lost, and its repetition may still
// be under way.
func (s FlowState) firstLook() time.Duration {
	if s == Closing {
		return lookSoon
	}
	return 2 * lookSoon
}

// doubled reports whether t has reached first, or twice, four times, eight times that and
// so on, within the last round.
func doubled(t, round, first time.Duration) bool {
	return bits.Len64(uint64(t/first)) != bits.Len64(uint64(max(t-round, 0)/first))
}
