package node_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// suppressResets calls node.SuppressResets on the host, as after a reboot.
func (h *host) suppressResets(cfg node.Config) error {
	return h.Do(func() error { return node.SuppressResets(cfg, time.Hour) })
}

// A host reboots after a power cut, and its kernel is up before its router. A connection that it had
// redirected to a peer survives, whether or not the host's own server is listening yet.
func TestSuppressResets(t *testing.T) {
	skip.Long(t, "it starts several routers after each other")
	t.Parallel()
	each(t, map[string]bool{"with a server": true, "without": false}, func(t *testing.T, listens bool) {
		t.Parallel() // most of it is waiting
		w := newWorld(t, false, "a", "b")
		a, b := w.hosts["a"], w.hosts["b"]
		a.serve(t, port)
		b.serve(t, port)
		b.open(t, b.role("").config())
		a.start(t, a.role("b"))
		c := servedBy(t, w.client, a.at(port), "b")
		require.NoError(t, c.echo())

		require.NoError(t, w.lab.PowerOff(a.Host))
		again, err := w.lab.AddHost("a", addrsOn(near, 1)...)
		require.NoError(t, err)
		a.Host = again
		cfg := a.role("b").config()
		cfg.Pin, cfg.NoPin = lab.PinDir(t), false
		require.NoError(t, a.suppressResets(cfg))
		if listens {
			a.serve(t, port)
		}
		echoed := make(chan error, 1)
		go func() { echoed <- c.echo() }()
		eventually(t, "its segment was repeated", func() bool { return c.info(t).Total_retrans > 1 })
		require.Empty(t, echoed)
		a.open(t, cfg)
		require.NoError(t, <-echoed)
	})
}

func TestSuppressResetsRefuses(t *testing.T) {
	skip.Long(t, "it starts several routers after each other")
	w := newWorld(t, false, "a")
	a := w.hosts["a"]
	cfg := a.role("").config()
	require.ErrorContains(t, a.suppressResets(cfg), "cannot be suppressed without pin")
	cfg.Pin, cfg.NoPin = t.TempDir(), false
	require.ErrorContains(t, a.suppressResets(cfg), "is in no BPF file system")
	cfg.Pin = lab.PinDir(t)
	a.open(t, cfg)
	require.ErrorContains(t, a.suppressResets(cfg), "another router is running")
}
