package dpr_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sort"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file has the clock and the links of the model of connection slots.

// modelT is what the model needs of testing.T and rapid.T.
type modelT interface {
	require.TestingT
	Logf(format string, args ...any)
	Fatalf(format string, args ...any)
}

// A slotWorld is three hosts and their clients. It must run in a bubble of testing/synctest, since the kernel's rules read
// the clock.
type slotWorld struct {
	t modelT
	slotSetup
	hosts   [numSlotHosts]*slotHost
	clients []*slotClient
	dialing []*slotClient                  // those without an answer to their SYN
	byPort  map[netip.AddrPort]*slotClient // the latest client of each port
	byISN   map[uint32]*slotClient
	lastISN uint32

	start  time.Time
	now    time.Duration
	timers []slotTimer // the next is the last
	chance *rand.Rand
	seen   *slotCoverage

	isMended bool // the links no longer lose or reorder packets, and no router restarts
}

type slotTimer struct {
	at  time.Duration
	run func()
}

func newSlotWorld(t modelT, setup slotSetup, seen *slotCoverage) *slotWorld {
	w := &slotWorld{
		t: t, slotSetup: setup, byPort: map[netip.AddrPort]*slotClient{}, byISN: map[uint32]*slotClient{},
		start: time.Now(), chance: rand.New(rand.NewPCG(setup.Seed, 0)), seen: seen,
	}
	for i := range w.hosts {
		w.hosts[i] = newSlotHost(w, i)
	}
	for _, h := range w.hosts {
		h.startRouter()
	}
	return w
}

func (w *slotWorld) close() {
	for _, h := range w.hosts {
		h.stopRouter()
	}
}

func millis(n int) time.Duration { return time.Duration(n) * time.Millisecond }

// after runs a function later. Those for the same time keep their order.
func (w *slotWorld) after(d time.Duration, run func()) {
	at := w.now + d
	i := sort.Search(len(w.timers), func(i int) bool { return w.timers[i].at <= at })
	w.timers = slices.Insert(w.timers, i, slotTimer{at, run})
}

// repeat calls send after each of the pauses, in milliseconds, until it returns false.
func (w *slotWorld) repeat(pauses []int, send func() (goesOn bool), timeOut func()) {
	w.after(millis(pauses[0]), func() {
		if len(pauses) == 1 {
			timeOut()
		} else if send() {
			w.repeat(pauses[1:], send, timeOut)
		}
	})
}

// run lets time pass. While clients dial, it stops each millisecond for the engines' timers.
func (w *slotWorld) run(d time.Duration) {
	for end := w.now + d; w.now < end; {
		for len(w.timers) > 0 && w.timers[len(w.timers)-1].at <= w.now {
			next := w.timers[len(w.timers)-1]
			w.timers = w.timers[:len(w.timers)-1]
			w.syncClock()
			next.run()
		}
		for _, h := range w.hosts {
			h.sendDeferred()
		}
		next := end
		if len(w.timers) > 0 {
			next = min(next, w.timers[len(w.timers)-1].at)
		}
		if next == w.now {
			continue
		}
		w.checkFreeSlots()
		if len(w.dialing) > 0 {
			next = w.now + time.Millisecond
		}
		w.now = next
	}
	w.syncClock()
}

func (w *slotWorld) date() time.Time { return w.start.Add(w.now) }

// syncClock brings the bubble's clock up to the world's. Doing so each millisecond would take most of the test's time.
func (w *slotWorld) syncClock() { time.Sleep(time.Until(w.date())) }

// carry takes a packet over a link.
func (w *slotWorld) carry(delay time.Duration, arrive func()) {
	if w.isMended {
		w.after(delay, arrive)
		return
	}
	if w.LossPercent > 0 && w.chance.IntN(100) < w.LossPercent {
		return
	}
	if w.JitterMillis > 0 {
		delay += millis(w.chance.IntN(w.JitterMillis + 1))
	}
	w.after(delay, arrive)
}

// delay returns the time that a packet takes from one host to another.
func (w *slotWorld) delay(a, b *slotHost) time.Duration {
	return millis(w.LinkMillis[numSlotHosts-a.index-b.index])
}

func (w *slotWorld) sendToClient(s slotSegment) {
	c := w.byPort[s.to]
	if c == nil {
		w.t.Fatalf("%v: %v goes to no client", w.now, s)
	}
	if s.has(rstAck) && s.ack == c.isn+1 { // Its entry host has forgotten it, even if it does not hear that.
		c.wasHeard = false
	}
	w.carry(c.delay, func() { w.byPort[s.to].receive(s) })
}

// newISN returns a sequence number that grows as with Linux, and that no other connection has.
func (w *slotWorld) newISN() uint32 {
	w.lastISN += 16
	return w.lastISN + uint32(w.now/64)
}

// A slotSegment is what the model reads of a TCP segment.
type slotSegment struct {
	from, to netip.AddrPort
	flags    dprtest.Flags
	seq, ack uint32
	length   int // of the payload
}

func segmentOf(b []byte) slotSegment {
	var h header.Packet
	h.Parse(b)
	return slotSegment{from: h.Source(), to: h.Destination(), flags: dprtest.Flags(h.TCPFlags), seq: h.Seq, ack: h.Ack, length: h.PayloadLen}
}

func (s slotSegment) has(flags dprtest.Flags) bool { return s.flags&flags == flags }

func (s slotSegment) bytes() []byte {
	return dprtest.TCP(s.from, s.to, dprtest.Options{Flags: s.flags, Seq: s.seq, Ack: s.ack, Payload: make([]byte, s.length)})
}

// reset returns the answer of a stack that has no socket for the segment.
func (s slotSegment) reset() slotSegment {
	if s.has(ack) {
		return slotSegment{from: s.to, to: s.from, flags: rst, seq: s.ack}
	}
	return slotSegment{from: s.to, to: s.from, flags: rstAck, ack: s.seq + 1}
}

func (s slotSegment) String() string {
	return fmt.Sprintf("%v > %v %v seq %d ack %d length %d", s.from, s.to, s.flags, s.seq, s.ack, s.length)
}
