package bpf

import (
	"os"
	"strconv"
	"sync"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/tracking"
)

func TestCountersRunOut(t *testing.T) {
	m := &counterArray{indexes: map[hostService]uint32{}, names: make([]hostService, 1)}
	for i := 1; i < 50; i++ { // a pair gets one number, even if several ask at once
		var started, done sync.WaitGroup
		m.mu.Lock()
		for range 4 {
			started.Add(1)
			done.Go(func() { started.Done(); m.index(strconv.Itoa(i), "web") })
		}
		started.Wait()
		m.mu.Unlock()
		done.Wait()
	}
	for i := 1; i < maxCounters; i++ {
		require.Equal(t, uint32(i), m.index(strconv.Itoa(i), "web"))
	}
	require.Zero(t, m.index("1", "game"), "further pairs share a counter")
	require.EqualValues(t, 7, m.index("7", "web"))
	require.Equal(t, []string{"", "web", ""}, []string{m.service(0), m.service(maxCounters - 1), m.service(maxCounters)})
}

func TestCountersThatCannotBeReleased(t *testing.T) {
	page, err := unix.Mmap(-1, 0, os.Getpagesize(), unix.PROT_READ, unix.MAP_PRIVATE|unix.MAP_ANON)
	require.NoError(t, err)
	defer unix.Munmap(page)
	misaligned := counterArray{cells: unsafe.Slice((*tracking.Counters)(unsafe.Pointer(&page[8])), 1)}
	require.ErrorIs(t, misaligned.release(), unix.EINVAL)
}
