package node_test

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/skip"
	"github.com/carom-dpr/carom/loadinfo"
)

// pinFolder returns a temporary folder in a BPF file system.
func pinFolder(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, unix.Mount("bpf", dir, "bpf", 0, ""))
	t.Cleanup(func() { require.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	return filepath.Join(dir, "carom")
}

// With pinning, the Drain setting survives a restart of the router.
func TestDrainOutlivesTheRouter(t *testing.T) {
	skip.Long(t, "it starts several routers after each other")
	w := newWorld(t, false, "a")
	a := w.hosts["a"]
	cfg := a.role("").config()
	for pin, want := range map[string]node.Drain{"": 0, pinFolder(t): node.TakeNothing | node.HandNothing} {
		cfg.Pin = pin
		a.open(t, cfg)
		a.node.Drain(node.TakeNothing | node.HandNothing)
		a.stop()
		a.open(t, cfg)
		require.Equal(t, want, a.node.Status().Drain)
		require.Equal(t, want != 0, a.node.State() == loadinfo.Draining)
		a.stop()
	}
}
