package eligibility

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/flow/evidence"
)

// A pathTest feeds one path's handshakes to Handshakes.
type pathTest struct {
	Handshakes
	now       time.Time
	completed uint32
}

var testPath = PathKey{Host: "b", Service: "web", Frontend: netip.MustParseAddr("192.0.2.1")}

// rescue adds handshakes, each a time after the last, and returns the changes.
func (s *pathTest) rescue(n int, how evidence.RescueKind, gap time.Duration) (changes []Change) {
	for range n {
		s.now = s.now.Add(gap)
		r := evidence.Rescue{Host: "b", Service: "web", Frontend: testPath.Frontend, Kind: how, CompletedBefore: s.completed, CompletedAfter: s.completed}
		if c := s.Add(&r, s.now); c != Unchanged {
			changes = append(changes, c)
		}
	}
	return changes
}

func (s *pathTest) sweep() []PathKey {
	return s.Sweep(func(PathKey) (uint32, bool) { return s.completed, true }, s.now)
}

func TestDroppedRepliesChangeThePathForLongerEachTime(t *testing.T) {
	s := pathTest{now: time.Unix(0, 0)}
	for _, span := range []time.Duration{10 * time.Minute, 20 * time.Minute} {
		require.Equal(t, []Change{Rerouted}, s.rescue(4, evidence.RescuedByRelay, time.Second))
		require.True(t, s.NeedsRelay("b", s.now.Add(span-time.Second)))
		s.now = s.now.Add(span)
		require.Empty(t, s.sweep())
		require.False(t, s.NeedsRelay("b", s.now))
	}
	require.False(t, s.IsEjected(testPath))
}

func TestLossAndShortOutagesGiveNoVerdict(t *testing.T) {
	for _, how := range []evidence.RescueKind{evidence.RescuedByRelay, evidence.RescuedByRedispatch} {
		s := pathTest{now: time.Unix(0, 0)}
		require.Empty(t, s.rescue(100, how, time.Millisecond), "all at once")
		for range 10 {
			s.completed++
			require.Empty(t, s.rescue(3, how, time.Second), "others get through")
		}
	}
}

func TestSilentPeerIsEjectedUntilItServesAClient(t *testing.T) {
	s := pathTest{now: time.Unix(0, 0)}
	require.Equal(t, []Change{Ejected}, s.rescue(20, evidence.RescuedByRedispatch, time.Second))
	s.now = s.now.Add(time.Hour)
	require.Empty(t, s.sweep())
	require.True(t, s.IsEjected(testPath))
	require.False(t, s.IsEjected(PathKey{Host: "b", Service: "web", Frontend: netip.MustParseAddr("2001:db8::1")}))
	require.Equal(t, []Change{Reinstated}, s.rescue(20, evidence.TrialPassed, time.Second))

	require.Equal(t, []Change{Ejected}, s.rescue(4, evidence.RescuedByRedispatch, time.Second))
	s.completed++
	require.Equal(t, []PathKey{testPath}, s.sweep())
	require.False(t, s.IsEjected(testPath))
}
