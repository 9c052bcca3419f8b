package userspace

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/steer"
	"github.com/carom-dpr/carom/internal/tracking"
)

// countingTuples is a kernel that counts its deletions.
type countingTuples struct {
	Tuples
	has     map[steer.Tuple]uint32
	deleted int
}

func (c *countingTuples) Add(t steer.Tuple, value uint32) bool {
	c.has[t] = value
	return true
}

func (c *countingTuples) Delete(t steer.Tuple) {
	delete(c.has, t)
	c.deleted++
}

func TestPortThatIsUsedAgainLeavesNoDeletedTuples(t *testing.T) {
	kernel := &countingTuples{has: map[steer.Tuple]uint32{}}
	j := newJournal(kernel, nil, nil)
	client := netip.MustParseAddrPort("192.0.2.1:40000")
	f := tracking.Carried{
		Proto: dpr.TCP, Client: client, Dialled: netip.MustParseAddrPort("192.0.2.2:80"),
		Inner: dpr.Ends{Client: client, Frontend: netip.MustParseAddrPort("192.0.2.3:80")},
	}
	require.True(t, j.Claim(f))
	j.Release(f)
	require.True(t, j.Claim(f))
	j.flush()
	require.Len(t, kernel.has, 2)
	require.Zero(t, kernel.deleted)

	j.Release(f)
	f.Inner.Client = netip.MustParseAddrPort("192.0.2.1:50000")
	require.True(t, j.Claim(f))
	j.flush()
	require.Len(t, kernel.has, 2, "the client's tuple is the same, and must stay")
	require.Contains(t, kernel.has, flowID{dpr.TCP, f.Inner}.reply())

	j.Release(f)
	j.flush()
	require.Empty(t, kernel.has)
}
