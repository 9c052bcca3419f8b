package control

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A host calls without pause, and each call takes a tenth of a second of work. After an
// initial second it gets a tenth of the time, and others do not wait.
func TestBusyCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork()
		busy, _ := run(t, n.config("a", 1, ring(t, 1)))
		other, _ := run(t, n.config("c", 3, ring(t, 1)))
		cfg := n.config("b", 2, ring(t, 1))
		var handled atomic.Int32
		cfg.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if CallerID(r) == "a" {
				handled.Add(1)
			}
			echo(w, r)
		})
		b, _ := run(t, cfg)
		b.measureCPU = func(f func()) time.Duration { f(); return 100 * time.Millisecond }
		const long = 20 * time.Second
		ctx, cancel := context.WithTimeout(t.Context(), long)
		defer cancel()
		var callCtx sync.WaitGroup
		for range 4 {
			callCtx.Go(func() {
				for ctx.Err() == nil {
					_ = busy.Call(ctx, Target{ID: "b", Addr: addr(2)}, "/", nil, nil)
					<-time.After(time.Millisecond)
				}
			})
		}
		<-time.After(long / 2)
		began := time.Now()
		require.NoError(t, other.Call(t.Context(), Target{ID: "b", Addr: addr(2)}, "/", nil, nil))
		require.Equal(t, began, time.Now())
		callCtx.Wait()
		require.InDelta(t, (maxBurst+long/costFactor)/(100*time.Millisecond), handled.Load(), 5)
	})
}

// Handshakes count as work, even without calls.
func TestBusyHandshakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, err := New(newNetwork().config("b", 2, ring(t, 1)))
		require.NoError(t, err)
		calls := func(from, count int) (admitted int) {
			for range count {
				_, there := net.Pipe()
				if b.admit(conn{there, net.TCPAddrFromAddrPort(addr(from))}) != nil {
					admitted++
				}
			}
			return admitted
		}
		require.Equal(t, 1001, calls(3, 5000))
		require.Equal(t, 10, calls(1, 10), "another host")
		<-time.After(time.Second)
		require.Equal(t, 100, calls(3, 5000))
	})
}

// Addresses that owe nothing are forgotten.
func TestLimiterForgetsIdleAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := cpuLimiter{paidOffAt: make(map[netip.Addr]time.Time)}
		a := netip.MustParseAddr("2001:db8::1")
		w.charge(addr(1).Addr(), maxBurst)
		for range sweepThreshold - 1 {
			w.charge(a, time.Millisecond)
			a = a.Next()
		}
		<-time.After(time.Second)
		w.charge(a, time.Millisecond)
		require.Len(t, w.paidOffAt, 2, "the first and the last")
	})
}

func TestOneLongCallCausesNoDelay(t *testing.T) {
	w := cpuLimiter{paidOffAt: map[netip.Addr]time.Time{}}
	w.charge(addr(1).Addr(), time.Hour)
	require.Zero(t, w.delay(addr(1).Addr()))
}
