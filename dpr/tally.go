package dpr

import (
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/flow/evidence"
	"github.com/carom-dpr/carom/internal/flow/flowcount"
)

// The engine counts what becomes of the SYNs on each path. The node makes its guesses about paths from these counts.

// A pathTally is an evidence.Tally that the packet path can add to.
type pathTally struct {
	sent, settled                        atomic.Uint32
	relayed, redispatched, relayedAtOnce atomic.Uint32
	diverted, served                     atomic.Uint32

	addr      atomic.Uint32 // the index of its frontend
	completed uint32        // the path's count at the last take, under the engine's lock
}

// tallyOf returns the tally of a flow's path to a peer. Nobody reads that of this host, which also stands in for a peer
// that is gone.
func (d *decider) tallyOf(j *job, peer PeerID) *pathTally {
	t := &d.view.countersOf(j.key.Service, d.peerOrLocal(peer)).tallies[flowcount.PathIndex(j.key.Addr)]
	t.addr.Store(uint32(j.key.Addr))
	return t
}

// countRescues counts a handshake that its client has completed while the engine was watching.
func (d *decider) countRescues(j *job, s *handshake) {
	path := d.tallyOf(j, s.host())
	triedUsualWay := s.retransmits != 0 && s.host() == s.tried.all()[0]
	if triedUsualWay {
		d.countRescue(j, s.host(), s.completed, &path.relayed)
	} else {
		d.countRescue(j, s.host(), s.completed, &path.relayedAtOnce)
	}
	if !s.isInconclusive {
		d.countRescue(j, s.silentHost, s.silentCompleted, &d.tallyOf(j, s.silentHost).redispatched)
	}
	if s.divertedFrom != 0 {
		d.tallyOf(j, s.divertedFrom).served.Add(1)
	}
}

// countRescue settles a handshake that a peer has not served without help. completed is the path's count from when the
// peer got the SYN. If that has changed, the path works for other clients, and the rescue is not held against it.
func (d *decider) countRescue(j *job, peer PeerID, completed uint32, rescues *atomic.Uint32) {
	d.tallyOf(j, peer).settled.Add(1)
	if completed == d.view.completedHandshakes(j.key, peer) {
		rescues.Add(1)
	}
}

// take returns the counts, and starts them anew. The datapath counts the completed handshakes, and never resets that count.
func (t *pathTally) take(allCompleted uint32) evidence.Tally {
	completed := allCompleted - t.completed
	t.completed = allCompleted
	return evidence.Tally{
		Sent:          int(t.sent.Swap(0)),
		Settled:       int(t.settled.Swap(0) + completed),
		Completed:     int(completed),
		Relayed:       int(t.relayed.Swap(0)),
		Redispatched:  int(t.redispatched.Swap(0)),
		RelayedAtOnce: int(t.relayedAtOnce.Swap(0)),
		Diverted:      int(t.diverted.Swap(0)),
		Served:        int(t.served.Swap(0)),
	}
}

// TakeTallies (not promised) returns what has happened on the paths since the last call. It leaves out the idle ones.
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
				t := &c.tallies[path]
				if tally := t.take(c.Completed[path].Load()); tally != (evidence.Tally{}) {
					all[evidence.PathKey{Host: name, Service: s.Name, Frontend: v.addrs[t.addr.Load()]}] = tally
				}
			}
		}
	}
	return all
}
