package dpr

import (
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A handshake is what the entry host remembers about a connection that may yet go to another host; see
// redispatch.go. It is only a hint: without it a client is rescued later, and no packet goes astray.
type handshake struct {
	key   flowtable.Key
	isn   uint32
	stage stage
	tried attempts
	next  PeerID // where a refused SYN goes

	retransmits     uint8
	completed       uint32        // the count of the current host's path when it got the SYN
	serverISN       uint32        // from the current host's SYN-ACK
	silentHost      PeerID        // the host that it has left for its silence, if any
	silentCompleted uint32        // completed, for that host
	since           time.Duration // when it entered its stage
	due             time.Duration // when it needs attention; 0 for never
	wasDue          time.Duration // the last due time that has come
	firstAck        time.Duration // when an ACK first came before that SYN-ACK; 0 for never
	isWaiting       bool          // it is among the waiting ones
	// isInconclusive says that the next host has got a SYN from the client, besides the saved one. Its reply then
	// proves nothing against the silent host, since no server may reply to the saved SYN.
	isInconclusive bool
	movesClient    bool // see placement

	gso    GSO
	length uint8
	syn    [maxSavedSYN]byte
}

// A stage says what a handshake waits for.
type stage uint8

const (
	stageFree         stage = iota
	stageSent               // nothing: all is well, as far as is known
	stageRelayed            // the reply to a relayed SYN
	stageRelayedAgain       // the same, since a packet between the hosts may have been lost
	stageReplied            // the client's ACK of that reply
	stageRefused            // its turn to go to the next host
	stageParked             // the peer's confirmation that the last connection on these ports is over
	stageLocal              // the reply of this host's stack, after a peer was silent
)

const (
	// maxTries is how many hosts get a SYN, like HAProxy's three retries.
	maxTries = 4
	// maxSavedSYN holds an IPv6 header and the longest TCP header.
	maxSavedSYN = header.IPv6Len + 60
	// maxHandshakes bounds the table. A new SYN replaces the one with the same hash, unless that is being rescued.
	maxHandshakes = 1 << 13
	// rescueTime is how long a rescue may take. It allows for the loss of a SYN-ACK.
	rescueTime = 4 * time.Second
	// maxRescues limits the rescues that wait to be taken.
	maxRescues = 1024
)

// attempts are the hosts that have got a SYN, in order. There is room for maxTries peers and for this host, whose
// server may become healthy after all of them were tried.
type attempts struct {
	hosts [maxTries + 1]PeerID
	n     uint8
}

// add records an attempt. Beyond the limit it replaces the last one, so no caller has to count.
func (a *attempts) add(host PeerID) {
	a.n = min(a.n+1, uint8(len(a.hosts)))
	a.hosts[a.n-1] = host
}

func (a *attempts) all() excludedHosts { return a.hosts[:a.n] }

// host returns the host that has the flow now.
func (s *handshake) host() PeerID { return s.tried.hosts[s.tried.n-1] }

// awaitsReply reports whether a client's ACK has to wait, since the SYN-ACK that it must be compared with may be behind
// it in the queue. The wait is limited, because that SYN-ACK may also have missed the engine.
func (s *handshake) awaitsReply(now time.Duration) bool {
	if s.firstAck == 0 {
		s.firstAck = now
	}
	return now-s.firstAck < maxWaitWhenStalled
}

// handshakeTable is a direct-mapped table. Its lock may be taken while a shard is locked, but not the other way round.
type handshakeTable struct {
	due atomic.Int64 // the earliest due time; 0 if none is waiting
	// wake tells the Router that TakeDeferred is due earlier than it was.
	wake    chan struct{}
	rescues chan tracking.Rescue

	mu      sync.Mutex
	slots   []handshake
	waiting []*handshake // those that may have a due time
}

func (t *handshakeTable) init(maxFlows int) {
	n := min(maxFlows, maxHandshakes)
	t.wake, t.slots, t.waiting = make(chan struct{}, 1), make([]handshake, n), make([]*handshake, 0, n)
	t.rescues = make(chan tracking.Rescue, maxRescues)
}

func (t *handshakeTable) slot(hash uint64) *handshake { return &t.slots[hash>>32%uint64(len(t.slots))] }

// find returns a flow's handshake, or nil.
func (t *handshakeTable) find(key *flowtable.Key, hash uint64) *handshake {
	if s := t.slot(hash); s.stage != stageFree && s.key == *key {
		return s
	}
	return nil
}

// saveSYN saves a SYN. It returns nil if there is no room.
func (t *handshakeTable) saveSYN(p *Packet, j *job, now time.Duration) *handshake {
	s := t.slot(*j.hash)
	isBusy := s.stage > stageSent && s.key != *j.key && now-s.since < rescueTime
	if isBusy || j.hdr.Fragment || j.hdr.Len-j.hdr.PayloadLen > maxSavedSYN {
		return nil
	}
	*s = handshake{key: *j.key, isn: j.hdr.Seq, stage: stageSent, since: now, isWaiting: s.isWaiting}
	saved, h := *p, *j.hdr
	saved.Buf, saved.Off = s.syn[:], 0
	copy(saved.Buf, p.Bytes())
	stripSYNData(&saved, &h, p.Bytes()[h.Len-h.PayloadLen:h.Len])
	s.gso, s.length = saved.GSO, uint8(saved.Len)
	return s
}

// stripSYNData removes the data from a SYN (RFC 7413), which its client then sends again after the handshake. So a
// server runs no request before the client has chosen among the hosts that may reply.
func stripSYNData(p *Packet, h *header.Packet, data []byte) {
	if len(data) == 0 {
		return
	}
	p.Len = h.CutPayload(p.Buf[p.Off:], data, p.GSO.NeedsCsum)
	p.GSO.Type, p.GSO.Size = GSONone, 0
}

// setStage moves a handshake to a stage, which needs attention after a time, unless that is negative.
func (t *handshakeTable) setStage(s *handshake, next stage, now, after time.Duration) {
	if s.stage != next {
		s.stage, s.since = next, now
	}
	s.due = 0
	if after < 0 {
		return
	}
	s.due = max(now+after, 1)
	if !s.isWaiting {
		s.isWaiting, t.waiting = true, append(t.waiting, s)
	}
	if earliest := t.due.Load(); earliest == 0 || int64(s.due) < earliest {
		t.due.Store(int64(s.due))
		signal(t.wake)
	}
}

// never tells setStage that a stage needs no attention.
const never = -1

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
		if s.stage != stageFree && s.due != 0 && s.due <= now && n < len(pkts) {
			p := &pkts[n]
			*p = Packet{Buf: p.Buf, Off: min(Headroom, len(p.Buf)), GSO: s.gso}
			p.Len, s.wasDue, s.due = copy(p.Buf[p.Off:], s.syn[:s.length]), s.due, 0
			n++
		}
		s.isWaiting = s.stage != stageFree && s.due != 0
		if s.isWaiting && (earliest == 0 || s.due < earliest) {
			earliest = s.due
		}
		return !s.isWaiting
	})
	t.due.Store(int64(earliest))
	return n
}

// TakeRescues appends the handshakes that have needed help and were completed since the last call, at most 1024.
func (e Control) TakeRescues(list []tracking.Rescue) []tracking.Rescue {
	for range maxRescues {
		select {
		case r := <-e.handshakes.rescues:
			list = append(list, r)
		default:
			return list
		}
	}
	return list
}

// CompletedHandshakes returns how many handshakes at a frontend a peer has completed without help. The count may wrap.
func (e Control) CompletedHandshakes(host, service string, frontend netip.Addr) uint32 {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.sharedCounters(host, service).Completed[tracking.PathIndex(e.addrIndex[frontend.As16()])].Load()
}

// releaseParked lets a SYN go on that has waited for the end of the last connection on its ports.
func (e *Engine) releaseParked(key *flowtable.Key, now time.Duration) {
	t := &e.handshakes
	t.mu.Lock()
	defer t.mu.Unlock()
	if s := t.find(key, e.table.Hash(key)); s != nil && s.stage == stageParked {
		t.setStage(s, stageParked, now, 0)
	}
}

// signal wakes a channel's receiver, and does not wait for it.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
