package conntrack

import (
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// stallTime is how long a handshake claims a place after its client's last try. BPF's WORK_TICKS are about as long.
const stallTime = 2500 * time.Millisecond

// Stalls are the handshakes whose client's ACK has found no place. New SYNs leave them the next places, which would
// otherwise never be free when those clients try again.
type Stalls struct {
	count atomic.Int32

	mu       sync.Mutex
	until    map[flowtable.Key]time.Duration
	expireAt time.Duration
}

// Len returns how many places are claimed.
func (s *Stalls) Len() int32 { return s.count.Load() }

// Add lets a handshake claim a place, or renews its claim.
func (s *Stalls) Add(key *flowtable.Key, now time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.until == nil {
		s.until = make(map[flowtable.Key]time.Duration)
	}
	s.until[*key] = now + stallTime
	s.count.Store(int32(len(s.until)))
}

// Remove ends a handshake's claim, if it has one.
func (s *Stalls) Remove(key *flowtable.Key) {
	if s.Len() == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.until, *key)
	s.count.Store(int32(len(s.until)))
}

// expire ends the claims that are too old. It may be called for each SYN, and looks at them only a few times a second.
func (s *Stalls) expire(now time.Duration) {
	if s.Len() == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if now < s.expireAt {
		return
	}
	s.expireAt = now + stallTime/10
	maps.DeleteFunc(s.until, func(_ flowtable.Key, until time.Duration) bool { return until <= now })
	s.count.Store(int32(len(s.until)))
}
