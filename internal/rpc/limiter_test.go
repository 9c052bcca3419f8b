package rpc

import (
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/time/rate"
)

// A host calls without pause, and each call takes a tenth of a second of work. After an
// initial second it gets a tenth of the time, and neither other hosts nor its other lanes wait.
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
					_ = busy.Call(ctx, Target{ID: "b", Addr: addr(2), Lane: ClientLane}, "/", nil, nil)
					<-time.After(time.Millisecond)
				}
			})
		}
		<-time.After(long / 2)
		began := time.Now()
		require.NoError(t, other.Call(t.Context(), Target{ID: "b", Addr: addr(2)}, "/", nil, nil))
		require.NoError(t, busy.Call(t.Context(), Target{ID: "b", Addr: addr(2)}, "/", nil, nil))
		require.Equal(t, began, time.Now())
		callCtx.Wait()
		require.InDelta(t, (maxBurst+long/costFactor)/(100*time.Millisecond), handled.Load(), 5)
	})
}

// A user of a's host begins a thousand TLS handshakes. They cost a nothing, and b signs nothing.
func TestHandshakesWithoutTheKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork()
		a, _ := run(t, n.config("a", 1, ring(t, 1)))
		run(t, n.config("b", 2, ring(t, 1)))
		for range 1100 {
			raw, err := n.dial(1)(t.Context(), addr(2))
			require.NoError(t, err)
			_, _ = io.WriteString(raw, "\x16\x03\x01\x02\x00"+strings.Repeat("x", 512))
			got, _ := io.ReadAll(raw)
			require.Less(t, len(got), 20)
		}
		began := time.Now()
		require.NoError(t, a.Call(t.Context(), Target{ID: "b", Addr: addr(2)}, "/", nil, nil))
		require.Equal(t, began, time.Now())
	})
}

// Accounts that owe nothing are forgotten.
func TestLimiterForgetsIdleAccounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := cpuLimiter{accounts: make(map[account]*rate.Limiter)}
		w.charge(account{caller: "first"}, maxBurst)
		for i := range sweepThreshold - 1 {
			w.charge(account{caller: strconv.Itoa(i)}, time.Millisecond)
		}
		<-time.After(time.Second)
		w.charge(account{caller: "last"}, time.Millisecond)
		require.Len(t, w.accounts, 2, "the first and the last")
	})
}

func TestOneLongCallCausesNoDelay(t *testing.T) {
	w := cpuLimiter{accounts: make(map[account]*rate.Limiter)}
	w.charge(account{}, time.Hour)
	require.Zero(t, w.charge(account{}, 0))
}
