// Package watermark tells up to which moment a router has read its devices. A router that is busy, starved or frozen must
// not take its own delay for the silence of a peer or a client, so whatever concludes that a packet has not come goes by
// that moment, and not by the present.
//
// A packet does not say when it arrived, and a Read blocks without a word. So a watermark rises on these signs:
//
//   - The device says that a batch has drained it.
//   - A Read has waited for its packet, or is seen to go on waiting.
//   - More has been read than a queue holds. So even an endless flood only delays a timer.
package watermark

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// LookInterval is the least time between two calls of Look that count.
	LookInterval = time.Millisecond
	// MaxIdleLag is how far the watermark of an idle device may lag, if Look is called four times a second.
	MaxIdleLag = time.Second

	// minWait is longer than a Read takes for one packet that is there already.
	minWait = 50 * time.Microsecond
	// longRun is how many packets without a sign make a backlog. A Read that then seems to wait has more likely lost its
	// processor, so it must be seen to wait for pauseInBacklog, or another must wait soon after it.
	longRun        = 48
	pauseInBacklog = 100 * time.Millisecond
	// maxQueued is more packets than wait in a TUN or in the tunnel's socket.
	maxQueued = 1 << 15
	// maxQueuedBytes is the size of the 4,096 largest packets, which fill the TUN of the datapath in user space. Bulk transfers
	// can keep a device from draining with so few packets that maxQueued of them take many seconds.
	maxQueuedBytes = 4096 << 16
)

// A Mark is the watermark of one device. Its loop calls Begin and End for each batch, and anybody may call the other
// methods. Times are on the engine's clock.
type Mark struct {
	upTo  atomic.Int64
	steps atomic.Uint64 // counts the beginnings and ends of batches, so it is odd during one
	run   atomic.Int64  // the packets since the last sign

	// These belong to the loop.
	readSince, batchAt time.Duration
	isDrained          bool
	countedSince       time.Duration
	packets, bytes     int // read since countedSince

	mu     sync.Mutex
	seen   uint64           // steps at the last look
	seenAt [2]time.Duration // the last two looks that have found the loop in that Read, the latest first; 0 for none
	_      [64]byte         // each loop has its own cache lines
}

// New returns the watermark of a device whose first Read begins now.
func New(now time.Duration) *Mark {
	m := &Mark{readSince: now, countedSince: now}
	m.upTo.Store(int64(now))
	return m
}

// UpTo returns the moment before which all packets that have arrived at the device have been processed, or are lost. The
// nil Mark stands for a caller who is taken to keep up.
func (m *Mark) UpTo(now time.Duration) time.Duration {
	if m == nil {
		return now
	}
	return min(time.Duration(m.upTo.Load()), now)
}

// Steps returns a number that is odd while the loop is in a batch, and grows at the beginning and the end of each.
func (m *Mark) Steps() uint64 { return m.steps.Load() }

// Begin records that a Read has returned n packets, with so many bytes. isDrained says that the device had no more.
func (m *Mark) Begin(n, bytes int, isDrained bool, now time.Duration) {
	m.steps.Add(1)
	m.batchAt = now
	m.isDrained = isDrained
	m.packets += n
	m.bytes += bytes
	hasWaited := n == 1 && now-m.readSince >= minWait
	if !hasWaited && !isDrained {
		m.run.Add(int64(n))
	} else if run := m.run.Swap(0); hasWaited && run < longRun {
		m.raise(m.readSince)
	}
}

// End records that the batch has been processed, and that the next Read begins.
func (m *Mark) End(now time.Duration) {
	if m.isDrained {
		m.raise(m.batchAt)
	}
	if m.packets >= maxQueued || m.bytes >= maxQueuedBytes {
		m.raise(m.countedSince)
		m.countedSince = now
		m.packets = 0
		m.bytes = 0
	}
	m.readSince = now
	m.steps.Add(1)
}

// Look raises the watermark of a loop that waits in a Read. That takes three looks, since the process may have been frozen
// between two of them, and the loop may not have run since.
func (m *Mark) Look(now time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if steps := m.steps.Load(); steps != m.seen || steps%2 == 1 {
		m.seen = steps
		m.seenAt = [2]time.Duration{now}
		return
	}
	interval := LookInterval
	if m.run.Load() >= longRun {
		interval = pauseInBacklog / 2
	}
	if now-m.seenAt[0] < interval {
		return
	}
	if earliest := m.seenAt[1]; earliest != 0 {
		m.raise(earliest)
		m.run.Store(0)
	}
	m.seenAt = [2]time.Duration{now, m.seenAt[0]}
}

func (m *Mark) raise(to time.Duration) {
	for was := m.upTo.Load(); was < int64(to) && !m.upTo.CompareAndSwap(was, int64(to)); {
		was = m.upTo.Load()
	}
}
