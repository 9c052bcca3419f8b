package realnet

import (
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb"
)

// A blocker blocks its callers while it is armed, until the test ends. It serves as a log and as a policy.
type blocker struct {
	t              *testing.T
	armed, blocked atomic.Bool
}

func (p *blocker) block() {
	if p.armed.Load() {
		p.blocked.Store(true)
		<-p.t.Context().Done()
	}
}

func (p *blocker) Write(b []byte) (int, error) {
	p.block()
	return len(b), nil
}

func (p *blocker) Build(s *lb.Snapshot) lb.Picker {
	picker := dprtest.SendTo("b").Build(s)
	return lb.PickerFunc(func(f lb.Flow, now time.Duration) lb.Choice {
		p.block()
		return picker.Pick(f, now)
	})
}

// If a router is stuck in its program's code, the kernel serves new connections, and redirected ones go on.
func TestStuckRouterFailsOpen(t *testing.T) {
	t.Parallel()
	for _, in := range []string{"log", "policy"} {
		t.Run(in, func(t *testing.T) { testStuckRouter(t, in) })
	}
}

// testStuckRouter blocks a's router in its "log" or its "policy".
func testStuckRouter(t *testing.T, in string) {
	logtest.Expect(t, logtest.ServerDown)
	t.Parallel()
	w := newWorld(t, false, "a", "b", "c")
	a, b := w.hosts["a"], w.hosts["b"]
	log, policy := &blocker{t: t}, &blocker{t: t}
	a.serve(t, port)
	b.serve(t, port)
	ofA, ofB := a.role("").config(), b.role("").config()
	ofA.Services[0].Policy, ofA.Logger = policy, slog.New(slog.NewTextHandler(log, nil))
	a.open(t, ofA)
	b.open(t, ofB)
	redirected := servedBy(t, w.client, a.at(port), "b")

	if in == "log" {
		log.armed.Store(true)
		c := w.hosts["c"]
		c.open(t, c.role("").config()) // a logs that it has joined
		eventually(t, "the log blocks", log.blocked.Load)
		eventually(t, "a keeps its clients", func() bool { return mustDial(t, w.client, a.at(port)).served == "a" })
	} else {
		policy.armed.Store(true)
	}
	for range 5 {
		require.Equal(t, "a", mustDial(t, w.client, a.at(port)).served)
	}
	require.NoError(t, redirected.echo())
}
