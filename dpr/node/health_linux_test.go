package node_test

import (
	"context"
	"errors"
	"net/netip"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A server that accepts connections but fails its own host's check gets none from peers.
func TestUnhealthyServer(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown)
	t.Parallel()
	w := newWorld(t, false, "a", "b")
	var down atomic.Bool
	for name, h := range w.hosts {
		h.serve(t, port)
		cfg := h.role("b").config()
		if name == "b" {
			cfg.Services[0].Check = func(at netip.AddrPort) health.Check {
				require.Equal(t, h.at(port), at)
				return downIf(&down)
			}
		}
		h.open(t, cfg)
	}
	at := w.hosts["a"].at(port)
	open := servedBy(t, w.client, at, "b")
	down.Store(true)
	servedBy(t, w.client, at, "a")
	require.NoError(t, open.echo())
	require.False(t, w.hosts["b"].node.Control().Status().Services[service].Healthy)
	down.Store(false)
	servedBy(t, w.client, at, "b")
}

// A server that closes connections at once has the fewest, but must not attract them all.
func TestServerFailsAtOnce(t *testing.T) {
	t.Parallel()
	w := newWorld(t, false, "a", "b")
	for name, h := range w.hosts {
		cfg := h.role("").config()
		cfg.Services[0].Policy = policies.PowerOfD{}
		if name == "a" {
			h.serve(t, port)
		} else {
			h.acceptAndClose(t)
		}
		h.open(t, cfg)
	}
	a := w.hosts["a"]
	a.awaitPath(t, "b", true, "")
	served, failed := 0, 0
	eventually(t, "clients are served after some were not", func() bool {
		c, err := dial(w.client, a.at(port))
		if err != nil {
			failed++
			return false
		}
		t.Cleanup(func() { c.Close() })
		if failed > 0 {
			served++
		}
		return served == 50
	})
	t.Logf("%d failed", failed)
}

// acceptAndClose accepts connections and closes them, until the test ends.
func (h *host) acceptAndClose(t *testing.T) {
	t.Helper()
	ln, err := h.Listen("tcp", h.at(port).String())
	require.NoError(t, err)
	t.Cleanup(func() { ln.Close() })
	go func() {
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			c.Close()
		}
	}()
}

// downIf returns a check that fails while the flag is set.
func downIf(down *atomic.Bool) health.Check {
	return func(context.Context) error {
		if down.Load() {
			return errors.New("it is down")
		}
		return nil
	}
}
