// Package watermark tells up to which moment a router has read the packets that have arrived at a device, such as its
// TUN. That moment is the device's watermark. A router that is busy, short of CPU or frozen must not take its own delay
// for the silence of a peer or a client. So a timer which concludes that a packet has not come goes by the watermark,
// and not by the present time.
//
// Example: h1 gives h2 50 ms to answer a SYN. h2's SYN-ACK arrives after 1 ms, but h1's router gets no CPU for 200 ms.
// The watermark does not pass the timer's time until the router has read the SYN-ACK, so h2 does not count as silent.
//
// A packet does not say when it arrived, and a Read does not tell that it is blocked on an empty queue. So the
// watermark rises only on these signs:
//
//   - The device says that a batch has emptied its queue.
//   - A Read has had to wait for its packet, or Look finds that a Read is still waiting. The queue was empty then.
//   - More has been read since some moment than a queue can hold. So even an endless flood only delays a timer.
package watermark

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// LookInterval is the least time between two calls of Look that count as separate observations of a waiting Read.
	LookInterval = time.Millisecond
	// MaxIdleLag is how far the watermark of an idle device may be behind the present time, if Look is called four
	// times a second.
	MaxIdleLag = time.Second

	// minWait is longer than a Read takes to return one packet that is in the queue already. A Read that takes this
	// long has probably waited on an empty queue.
	minWait = 50 * time.Microsecond
	// If longRun packets have been read without a sign that the queue was empty, the router has a backlog. A Read that
	// then takes long has more likely lost its processor than waited for a packet. So it raises the watermark only if
	// Look sees it wait for pauseInBacklog, or if another Read has to wait soon after it.
	longRun        = 48
	pauseInBacklog = 100 * time.Millisecond
	// maxQueued is more packets than the queue of a TUN, or of the tunnel's socket, can hold.
	maxQueued = 1 << 15
	// maxQueuedBytes is more bytes than a queue can hold: the TUN of the datapath in user space takes 4,096 packets of
	// at most 64 KB. It is needed beside maxQueued, since bulk transfers can keep a queue from emptying with few but
	// large packets. Reading maxQueued of those takes many seconds.
	maxQueuedBytes = 4096 << 16
)

// A Mark is the watermark of one device: the moment up to which its packets have been read. The loop that reads the
// device calls Begin and End for each batch, and any goroutine may call the other methods. Times are on the engine's
// clock.
type Mark struct {
	upTo  atomic.Int64
	steps atomic.Uint64 // counts the beginnings and ends of batches, so it is odd during one
	run   atomic.Int64  // the packets read since the last sign that the queue was empty

	// Only the loop that reads the device uses these.
	readSince, batchAt time.Duration
	isDrained          bool
	countedSince       time.Duration
	packets, bytes     int // read since countedSince

	mu     sync.Mutex
	seen   uint64           // the value of steps at the last Look
	seenAt [2]time.Duration // the last two times that Look found the loop in this Read, the latest first; 0 for none
	_      [64]byte         // each loop has its own cache lines
}

// New returns the watermark of a device whose first Read begins now.
func New(now time.Duration) *Mark {
	m := &Mark{readSince: now, countedSince: now}
	m.upTo.Store(int64(now))
	return m
}

// UpTo returns the watermark: all packets that have arrived at the device before that moment have been processed, or
// are lost. A nil Mark returns now. It is for a caller that feeds the engine itself, and is assumed never to fall
// behind.
func (m *Mark) UpTo(now time.Duration) time.Duration {
	if m == nil {
		return now
	}
	return min(time.Duration(m.upTo.Load()), now)
}

// A Batch stands for the packets of one Read. The zero Batch is never under way.
type Batch struct {
	mark  *Mark
	steps uint64
}

// Current returns the batch that the loop is in. Between two batches, it returns one that is not under way.
func (m *Mark) Current() Batch { return Batch{m, m.steps.Load()} }

// IsUnderWay reports whether the loop is still processing or writing the batch's packets.
func (b Batch) IsUnderWay() bool { return b.steps%2 == 1 && b.steps == b.mark.steps.Load() }

// Begin records that a Read has returned a batch of n packets, with bytes bytes in all. isDrained says that the device
// had no more packets.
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

// Look raises the watermark of an idle device, whose loop is blocked in a Read. Three calls must find the loop in the
// same Read, and the watermark then rises to the time of the first. Two would not do: the process may have been frozen
// between them, and the loop may not have run since to read what has arrived.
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
