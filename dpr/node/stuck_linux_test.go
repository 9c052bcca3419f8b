package node_test

import (
	"context"
	"log/slog"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/skip"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A trap blocks its callers while it is armed, until the test ends. It serves as a log and as a policy.
type trap struct {
	t             *testing.T
	armed, sprung atomic.Bool
}

func (p *trap) block() {
	if p.armed.Load() {
		p.sprung.Store(true)
		<-p.t.Context().Done()
	}
}

func (p *trap) Write(b []byte) (int, error) {
	p.block()
	return len(b), nil
}

func (p *trap) Build(s *lb.Snapshot) lb.Picker { return trappedPicker{sendTo("b").Build(s), p} }

type trappedPicker struct {
	lb.Picker
	trap *trap
}

func (p trappedPicker) Pick(f lb.Flow, now time.Duration) lb.Choice {
	p.trap.block()
	return p.Picker.Pick(f, now)
}

// If a router is stuck in its program's code, the kernel serves new connections, and redirected ones go on.
func TestStuckRouterFailsOpen(t *testing.T) {
	skip.Long(t, "it waits for a heartbeat to stop")
	t.Parallel()
	for _, in := range []string{"log", "policy"} {
		t.Run(in, func(t *testing.T) { testStuckRouter(t, in) })
	}
}

// testStuckRouter blocks a's router in its "log" or its "policy".
func testStuckRouter(t *testing.T, in string) {
	t.Parallel()
	w := newWorld(t, false, "a", "b")
	a, b := w.hosts["a"], w.hosts["b"]
	log, policy := &trap{t: t}, &trap{t: t}
	a.serve(t, port)
	server := b.serve(t, port)
	ofA, ofB := a.role("").config(), b.role("").config()
	ofA.Services[0].Policy, ofA.Logger = policy, slog.New(slog.NewTextHandler(log, nil))
	ofB.Services[0].Check = func(netip.AddrPort) health.Check { return func(context.Context) error { return nil } }
	a.open(t, ofA)
	b.open(t, ofB)
	w.await(t)
	redirected := servedBy(t, w.client, a.at(port), "b")

	if in == "log" {
		log.armed.Store(true)
		require.NoError(t, server.listener.Close()) // a logs that b refuses its probes
		eventually(t, "the log blocks", log.sprung.Load)
		awaitServer(t, w.client, a.at(port))
	} else {
		policy.armed.Store(true)
	}
	for range 5 {
		require.Equal(t, "a", mustDial(t, w.client, a.at(port)).served)
	}
	require.NoError(t, redirected.echo())
}
