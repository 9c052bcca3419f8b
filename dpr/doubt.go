package dpr

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/flow/evidence"
	"github.com/carom-dpr/carom/internal/flow/flowcount"
)

// A peer may reply to each SYN, and yet no client gets the reply. To the entry host, such clients look like forged
// SYNs. They differ in that they complete their handshakes if the entry host serves them. So while the node doubts a
// path, the engine diverts some of its SYNs, and counts what becomes of both kinds. See eligibility.Stalls.

const (
	// divertInterval limits how many SYNs of a flood are diverted, since the engine has to watch each of them.
	divertInterval = 50 * time.Millisecond
	// One in stalledShare connections tries a stalled path. Its client waits for seconds if the trial fails.
	stalledShare = 101
)

// A pathTally is an evidence.Tally that the packet path can add to.
type pathTally struct {
	sent, settled, diverted, served atomic.Uint32
	addr                            atomic.Uint32 // the index of its frontend
	completed                       uint32        // the path's count at the last TakeTallies, under the engine's lock
}

// sampling chooses the SYNs with which a service tests its paths.
type sampling struct {
	nextDiversion atomic.Int64                      // on the engine's clock
	turns         atomic.Uint32                     // SYNs that could have been diverted
	tookFirst     atomic.Bool                       // the first of the last two was chosen
	untried       [flowcount.NumPaths]atomic.Uint32 // SYNs that could have tried a stalled path
}

// tallyOf returns the tally of a flow's path to a peer. Nobody reads that of this host, which also stands in for a peer
// that is gone.
func (d *decider) tallyOf(j *job, peer PeerID) *pathTally {
	t := &d.view.countersOf(j.key.Service, d.peerOrLocal(peer)).tallies[flowcount.PathIndex(j.key.Addr)]
	t.addr.Store(uint32(j.key.Addr))
	return t
}

// isDoubted reports whether the node doubts a flow's path to a peer.
func (d *decider) isDoubted(j *job, peer PeerID) bool {
	to := d.view.peer(peer)
	return to != nil && slices.Contains(d.balancer.Doubted, choice.PathID{Host: to.name, Frontend: d.view.addrs[j.key.Addr]})
}

// shouldDivert reports whether this host is to serve a new flow instead of the policy's choice. That is so for one of
// each two SYNs at most, so that a path which works can prove it. Chance decides which, or real and forged SYNs that
// come in a rhythm would end in different groups.
func (d *decider) shouldDivert(j *job, peer PeerID) bool {
	if !isSYN(j.hdr) || !d.isDoubted(j, peer) {
		return false
	}
	s, c := &j.service.sampling, d.balancer
	isFirst := s.turns.Add(1)%2 == 1
	if isFirst {
		s.tookFirst.Store(*j.hash>>24&1 == 0)
	}
	if c.self < 0 || !c.snap.Hosts[c.self].Eligible() || isFirst != s.tookFirst.Load() || int64(d.now) < s.nextDiversion.Load() {
		return false
	}
	s.nextDiversion.Store(int64(d.now + divertInterval))
	return true
}

// chooseStalled returns the peer on a stalled path that a new connection is to try, or 0.
func (d *decider) chooseStalled(j *job) PeerID {
	if len(d.balancer.Stalled) == 0 || !isSYN(j.hdr) {
		return 0
	}
	n := j.service.sampling.untried[flowcount.PathIndex(j.key.Addr)].Add(1)
	if n%stalledShare != 0 {
		return 0
	}
	return d.findPeerToTry(j, d.balancer.Stalled, uint64(n/stalledShare))
}

// TakeTallies returns what has happened on the paths since the last call. It leaves out the idle ones.
func (e Control) TakeTallies() map[evidence.PathKey]evidence.Tally {
	e.mu.Lock()
	defer e.mu.Unlock()
	v := e.view.Load()
	all := make(map[evidence.PathKey]evidence.Tally)
	for name, id := range v.ids {
		for i, s := range v.services {
			c := v.countersOf(uint16(i), id)
			if s == nil || c == nil {
				continue
			}
			for path := range c.tallies {
				t, completed := &c.tallies[path], c.Completed[path].Load()
				tally := evidence.Tally{
					Sent: int(t.sent.Swap(0)), Settled: int(t.settled.Swap(0) + completed - t.completed),
					Diverted: int(t.diverted.Swap(0)), Served: int(t.served.Swap(0)),
				}
				if t.completed = completed; tally != (evidence.Tally{}) {
					all[evidence.PathKey{Host: name, Service: s.Name, Frontend: v.addrs[t.addr.Load()]}] = tally
				}
			}
		}
	}
	return all
}
