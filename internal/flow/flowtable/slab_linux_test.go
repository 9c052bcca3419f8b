//go:build !race

package flowtable

import (
	"bytes"
	"os"
	"syscall"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

func TestSlabThatCannotBeMapped(t *testing.T) {
	_, err := newSlab(-hugePage, 0, false)
	require.ErrorIs(t, err, syscall.EINVAL)
}

func TestOnlyLargeSlabsAskForHugePages(t *testing.T) {
	_, err := os.Stat("/sys/kernel/mm/transparent_hugepage")
	skip.Missing(t, err)
	advised := func() int {
		maps, err := os.ReadFile("/proc/self/smaps")
		require.NoError(t, err)
		return bytes.Count(maps, []byte(" hg"))
	}
	for want, entries := range []int{1 << 17, 1 << 20} {
		before := advised()
		s, err := newSlab(entries, 1, false)
		require.NoError(t, err)
		require.Equal(t, want, advised()-before)
		require.NoError(t, s.release())
	}
}

// On some processors, atomic operations fail on words that are not aligned.
func TestSlabIsAligned(t *testing.T) {
	s, err := newSlab(1, 1, false)
	require.NoError(t, err)
	require.Zero(t, uintptr(unsafe.Pointer(&s.buckets[0]))%hugePage)
	require.Zero(t, uintptr(unsafe.Pointer(&s.entries[0]))%entrySize)
	require.NoError(t, s.release())
}
