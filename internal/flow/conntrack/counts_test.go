package conntrack

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
)

// A thousand connections a second fill 32 bits in 50 days.
func TestTotalsDoNotWrap(t *testing.T) {
	s := &ServiceCounts{Local: HostCounts{OffloadCounters: new(control.OffloadCounters)}}
	for range 2 {
		s.Local.QuotaUsed.Add(1 << 31)
		s.Local.PortReuses.Add(1 << 31)
		s.Local.RedirectedIn.Add(1 << 31)
	}
	got := s.Load()
	require.Equal(t, []uint64{1 << 32, 1 << 32, 1 << 32}, []uint64{got.Served, got.RedirectedOut, got.RedirectedIn})
}
