package steer

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/google/nftables/expr"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/expiry"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// This file says when Run looks for damage to the tables. Nothing announces that, and waking up is an idle router's largest
// cost. So Run looks about as often as packets come that would go astray, and without any only at heartbeats.

const (
	// minPatrolPause is the pause while packets keep coming to the TUN. A repair takes longer than that.
	minPatrolPause = 4 * time.Millisecond
	// silencePerPause makes the pauses grow with the time since the last such packet.
	silencePerPause = 4
	// claimedPatrolPause is the longest pause while claimed flows are in use, whose packets need not reach the TUN. Until
	// the repair, a datagram reaches the wrong server, and a segment is lost.
	claimedPatrolPause = 10 * time.Millisecond
	// carriedMemory is how long claimed flows count as in use after a packet.
	carriedMemory = 5 * time.Second
	// maxPatrolPause ends only if the heartbeats have.
	maxPatrolPause = 2 * cadence.Period
)

// chainCounted counts the arriving packets of claimed flows.
const chainCounted = "counted"

func (t *table) addCountedChain(next string) {
	t.AddChain(chainCounted)
	t.AddRule(chainCounted, nft.Match{&expr.Counter{}}, nft.GoTo(next))
}

// A patrol knows how recent the clients' packets are.
type patrol struct {
	epoch    time.Time
	lastRead atomic.Int64 // when the TUN last yielded a client's or a server's packet, since epoch
	// When a UDP flow last got a lease, since epoch: for the timeout of new flows, and for that of sessions.
	lastNewLease, lastSessionLease atomic.Int64
	resumed                        chan struct{} // tells Run that such a packet has ended a silence

	// The rest belongs to Run.
	leasedUntil time.Time
	counted     uint64
	countedAt   time.Time // when that number last changed
}

func newPatrol() *patrol {
	const longAgo = 365 * 24 * time.Hour // more than any timeout
	return &patrol{epoch: time.Now().Add(-longAgo), resumed: make(chan struct{}, 1)}
}

// noteRead is given what the TUN has yielded.
func (p *patrol) noteRead(pkts []dpr.Packet) {
	if !slices.ContainsFunc(pkts, isTraffic) {
		return
	}
	now := time.Since(p.epoch)
	if silence := now - time.Duration(p.lastRead.Swap(int64(now))); silence > 2*silencePerPause*minPatrolPause {
		cadence.Signal(p.resumed)
	}
}

// isTraffic is true for TCP and UDP, except for probes and their replies, which idle routers exchange, too.
func isTraffic(p dpr.Packet) bool {
	var h header.Packet
	b := p.Bytes()
	if h.Parse(b) != header.OK || h.Proto != header.ProtoTCP || h.Fragment {
		return h.Proto == header.ProtoUDP
	}
	return big.Uint16(b[h.L4+tcpWindowOffset:]) != datapath.ProbeWindow
}

// pause returns the time until the next look.
func (p *patrol) pause(now time.Time) time.Duration {
	longest := maxPatrolPause
	if now.Before(p.leasedUntil) || now.Sub(p.countedAt) < carriedMemory {
		longest = claimedPatrolPause
	}
	silence := now.Sub(p.epoch) - time.Duration(p.lastRead.Load())
	return min(max(silence/silencePerPause, minPatrolPause), longest)
}

// noteLease is called when a UDP flow gets a lease.
func (p *patrol) noteLease(state flowstate.State) {
	last := &p.lastNewLease
	if state == flowstate.UDPFlow {
		last = &p.lastSessionLease
	}
	last.Store(int64(time.Since(p.epoch)))
}

// followLeases works out when the last lease ends.
func (p *patrol) followLeases(timeouts expiry.UDPTimeouts) {
	p.leasedUntil = p.epoch.Add(max(time.Duration(p.lastNewLease.Load())+timeouts.New, time.Duration(p.lastSessionLease.Load())+timeouts.Flow))
}

// noteCount is given the sum of the counters of chainCounted.
func (p *patrol) noteCount(n uint64, now time.Time) {
	if n != p.counted && n != 0 { // The counters begin at 0 whenever the rules are written.
		p.countedAt = now
	}
	p.counted = n
}

// countClaimed tells the patrol whether claimed flows are in use. The caller holds mu.
func (d *Device) countClaimed() error {
	var n uint64
	for i, f := range families {
		if d.familyInUse[i].Load() {
			n += f.readCounter(d.nft, chainCounted)
		}
	}
	d.patrol.noteCount(n, time.Now())
	return nil
}
