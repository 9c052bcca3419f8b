package loadinfo

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

func TestRequests(t *testing.T) {
	q := new(Requests)
	require.Zero(t, q.Latency(), "unknown")
	run := func(n int, took time.Duration) {
		var list []*Request
		for range n {
			list = append(list, q.Begin(at(0)))
		}
		require.Equal(t, uint32(n), q.InFlight())
		for _, r := range list {
			r.End(at(took))
		}
	}
	for range 20 {
		run(1, 10*time.Millisecond)
	}
	run(40, 400*time.Millisecond)
	require.Zero(t, q.InFlight())
	require.Equal(t, 10*time.Millisecond, q.Latency(), "alone it would be fast")
	for range 39 {
		q.Begin(at(0))
	}
	require.Equal(t, 400*time.Millisecond, q.Latency(), "one of forty would not")
}

func TestRequestsEndOnce(t *testing.T) {
	q := new(Requests)
	r, other := q.Begin(at(0)), q.Begin(at(0))
	for range 3 {
		r.End(at(-time.Second))
	}
	require.Equal(t, uint32(1), q.InFlight())
	require.Equal(t, time.Duration(1), q.Latency(), "a clock that goes back makes no negative latency")
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() { other.End(at(0)); q.Latency() })
	}
	wg.Wait()
	require.Zero(t, q.InFlight())
}

func TestCountsAreNeverNegative(t *testing.T) {
	var count atomic.Int32
	b := withSelf(t, BoardConfig{}, Self{ID: "self", Services: []OwnService{{Name: "www", Conns: lb.GaugeOf(&count)}}})
	for _, by := range []int32{-1, 1, -1, -1, 1, 1} { // some end out of order, or twice
		count.Add(by)
		r, _ := b.Report(at(0))
		require.Equal(t, uint32(max(count.Load(), 0)), r.Services[0].Conns)
		s := b.Snapshot("www", at(0))
		require.Equal(t, int64(max(count.Load(), 0)), s.Hosts[0].Estimate())
	}
	require.Zero(t, count.Load())
}

func TestRequestsReachPeers(t *testing.T) {
	self := serving
	q := new(Requests)
	self.Services = []OwnService{{Name: "www", Requests: q}}
	b := withSelf(t, BoardConfig{}, self)
	q.Begin(at(0)).End(at(1500 * time.Microsecond))
	q.Begin(at(0))
	own, _ := b.Report(at(time.Second))
	heard, err := ParseReport(encode(t, own, nil), nil)
	require.NoError(t, err)
	peer := NewBoard(BoardConfig{})
	require.NoError(t, peer.Receive(heard, at(0)))
	h := peer.Snapshot("www", at(time.Second)).Hosts[0]
	require.Equal(t, uint32(1), h.InFlight)
	require.Equal(t, 1500*time.Microsecond, h.Latency)
	require.Equal(t, time.Millisecond+time.Second, h.Since)
	h = b.Snapshot("www", at(time.Second)).Hosts[0]
	require.Equal(t, uint32(1), h.InFlight)
	require.Equal(t, 1500*time.Microsecond, h.Latency)
	require.Equal(t, time.Duration(1), h.Since, "it was not asked before")
}

func BenchmarkRequest(b *testing.B) {
	q := new(Requests)
	for b.Loop() {
		q.Begin(start).End(start)
	}
}

// Their differences do not fit an int of 32 bits.
func TestMedianOfLongRequests(t *testing.T) {
	var q Requests
	for _, took := range []time.Duration{3 << 32, 5 << 32, 1 << 32, 4 << 32, 2 << 32} {
		q.Begin(at(0)).End(at(took))
	}
	require.Equal(t, time.Duration(3<<32), q.Latency())
}

func TestLatencyForgetsOldRequests(t *testing.T) {
	var q Requests
	for _, took := range []time.Duration{time.Second, time.Millisecond} {
		for range requestSamples {
			q.Begin(at(0)).End(at(took))
		}
		require.Equal(t, took, q.Latency())
	}
}
