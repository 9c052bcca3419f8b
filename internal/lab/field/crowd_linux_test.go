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

// Routers that begin to join at the same time, and are short of processor time, form a cluster and balance.
// They share a quarter of a core. A slow machine needs most of that quarter for idle routers, so the routers get
// at least twice what a formed cluster uses on the same machine.
// The test needs a quiet machine, since other work would use up the moments in which the routers may run.
func TestStarvedRoutersJoin(t *testing.T) {
	skip.Long(t, "it runs sixteen routers")
	logtest.Expect(t, logtest.Outage)
	const hosts = 16
	cores := .25
	t.Run("calibration", func(t *testing.T) { // a subtest, so that its cluster is gone afterwards
		cores = max(cores, 2*measureFormedCluster(newSite(t, hosts, bpf)))
	})
	s := newSite(t, hosts, bpf)
	t.Logf("the routers share %.2f cores", cores)
	for _, h := range s.hosts {
		h.startServer(h.Name(), h.listen)
		h.router = h.spawnRouter()
		h.router.awaitStart(t)
		_ = h.router.Signal(unix.SIGSTOP) // startRouters notices if it has ended
	}
	ctx, cancel := context.WithCancel(t.Context())
	var throttling sync.WaitGroup
	throttling.Go(func() { s.throttleRouters(ctx, cores) })
	defer throttling.Wait()
	defer cancel()
	began := time.Now()
	s.startRouters()
	t.Logf("all paths work after %v", time.Since(began).Round(time.Second/10))
	cancel()
	holdConnections(s)
}

// measureFormedCluster forms a cluster, and returns how many cores its routers then use in all. Meanwhile it asks
// for the status as often as startRouters does, since the routers pay for that, too.
func measureFormedCluster(s *site) (cores float64) {
	for _, h := range s.hosts {
		h.startServer(h.Name(), h.listen)
	}
	s.startRouters()
	time.Sleep(5 * time.Second) // the calls and probes that follow a join would inflate the figure
	began, before := time.Now(), s.routersCPU()
	await(s.t, "the measurement is over", func() (string, bool) {
		out, _ := s.host(1).carom("status")
		return out, time.Since(began) > 5*time.Second
	})
	return float64(s.routersCPU()-before) / float64(time.Since(began))
}

// routersCPU returns the processor time that all routers have used.
func (s *site) routersCPU() (used time.Duration) {
	for _, h := range s.hosts {
		var clock unix.Timespec
		_ = unix.ClockGettime(int32(^h.router.Cmd.Process.Pid<<3|2), &clock) // see clock_getcpuclockid(3)
		used += time.Duration(clock.Nano())
	}
	return used
}

// throttleRouters lets the routers run only while they have used less than some cores in all, as the quota of a
// control group does, until ctx is done.
func (s *site) throttleRouters(ctx context.Context, cores float64) {
	signalAll := func(signal unix.Signal) {
		for _, h := range s.hosts {
			_ = h.router.Signal(signal)
		}
	}
	began, before := time.Now(), s.routersCPU()
	for signalAll(unix.SIGCONT); ctx.Err() == nil; signalAll(unix.SIGCONT) {
		time.Sleep(25 * time.Millisecond)
		signalAll(unix.SIGSTOP)
		time.Sleep(time.Duration(float64(s.routersCPU()-before)/cores) - time.Since(began))
	}
}
