package field

import (
	"context"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Routers that begin to join at the same time, and share a quarter of a core, form a cluster and balance.
// The test needs a quiet machine, since other work would use up the moments in which the routers may run.
func TestStarvedRoutersJoin(t *testing.T) {
	skip.Long(t, "it runs sixteen routers")
	logtest.Expect(t, logtest.Outage)
	s := newSite(t, 16, bpf)
	for _, h := range s.hosts {
		h.startServer(h.Name(), h.listen)
		h.router = h.spawnRouter()
		h.router.awaitStart(t)
		_ = h.router.Signal(unix.SIGSTOP) // startRouters notices if it has ended
	}
	ctx, cancel := context.WithCancel(t.Context())
	var throttling sync.WaitGroup
	throttling.Go(func() { s.throttleRouters(ctx, .25) })
	defer throttling.Wait()
	defer cancel()
	began := time.Now()
	s.startRouters()
	t.Logf("all paths work after %v", time.Since(began).Round(time.Second/10))
	cancel()
	holdConnections(s)
}

// throttleRouters lets the routers run only while they have used less than some cores in all, as the quota of a
// control group does, until ctx is done.
func (s *site) throttleRouters(ctx context.Context, cores float64) {
	signalAll := func(signal unix.Signal) (used time.Duration) {
		for _, h := range s.hosts {
			var clock unix.Timespec
			_ = h.router.Signal(signal)
			_ = unix.ClockGettime(int32(^h.router.Cmd.Process.Pid<<3|2), &clock) // see clock_getcpuclockid(3)
			used += time.Duration(clock.Nano())
		}
		return used
	}
	began, before := time.Now(), signalAll(unix.SIGCONT)
	for ; ctx.Err() == nil; signalAll(unix.SIGCONT) {
		time.Sleep(25 * time.Millisecond)
		used := signalAll(unix.SIGSTOP) - before
		time.Sleep(time.Duration(float64(used)/cores) - time.Since(began))
	}
}
