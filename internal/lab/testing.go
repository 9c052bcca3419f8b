//go:build linux

package lab

import (
	"os/exec"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// TB is the part of testing.TB that this package needs. Programs import it too, and should not link
// package testing.
type TB interface {
	skip.TB
	Cleanup(func())
	TempDir() string
}

// NewForTest returns an empty lab that is closed when the test ends. It skips the test like [Require].
func NewForTest(t TB) *Lab {
	t.Helper()
	Require(t)
	return NewForUntimedTest(t)
}

// NewForUntimedTest is [NewForTest] for a test that also belongs to a short run. No delay may change the test's result,
// even if the whole machine stands still for seconds. It skips the test like [RequireKernel].
func NewForUntimedTest(t TB, needs ...Need) *Lab {
	t.Helper()
	RequireKernel(t, needs...)
	l, err := New()
	failOn(t, err)
	t.Cleanup(func() { failOn(t, l.Close()) })
	return l
}

// SpawnForTest is [Host.Spawn] for a process that is killed when the test ends.
func (h *Host) SpawnForTest(t TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p, err := h.Spawn(cmd)
	failOn(t, err)
	t.Cleanup(p.Kill)
	return p
}

// PinDir returns a path for a router's pinned state, in a BPF file system that is removed when the test
// ends. Nothing exists at the path yet.
func PinDir(t TB) string {
	t.Helper()
	dir := t.TempDir()
	failOn(t, MountBPF(dir))
	t.Cleanup(func() { failOn(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	return filepath.Join(dir, "carom")
}

func failOn(t TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
