package eligibility

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/flow/evidence"
)

// Five SYNs a second go to random peers for ten minutes, and no client repeats its SYN.
func TestCompletions(t *testing.T) {
	for name, c := range map[string]struct {
		peers, broken int
		forged        float64
		attracts      bool // the first peer gets all SYNs until it is an outlier
	}{
		"all is well":                 {peers: 2},
		"all paths are broken":        {peers: 2, broken: 2},
		"in a large cluster":          {peers: 50, broken: 50},
		"one path is broken":          {peers: 3, broken: 1},
		"and gets all SYNs":           {peers: 3, broken: 1, attracts: true},
		"broken, and some are forged": {peers: 2, broken: 2, forged: .3},
		"all SYNs are forged":         {peers: 2, forged: 1},
		"most SYNs are forged":        {peers: 2, forged: .9},
		"half of them are forged":     {peers: 2, forged: .5},
	} {
		t.Run(name, func(t *testing.T) {
			var s Completions
			rng, now, failed, diverts := rand.New(rand.NewPCG(1, 2)), time.Unix(0, 0), 0, false
			pathTo := func(peer int) PathKey { return PathKey{Host: fmt.Sprint(peer), Frontend: testPath.Frontend} }
			for range 3000 {
				peer, completes := rng.IntN(c.peers), int(rng.Float64()+1-c.forged)
				if c.attracts && s.Verdict(pathTo(0)) != PathOutlier {
					peer = 0
				}
				isOutlier := s.Verdict(pathTo(peer)) == PathOutlier
				doubted := s.Verdict(pathTo(peer)) != PathTrusted
				diverts = diverts != doubted
				var tally evidence.Tally
				switch {
				case isOutlier:
					require.Less(t, peer, c.broken, "a path that works is an outlier")
				case doubted && diverts:
					tally = evidence.Tally{Diverted: 1, Served: completes}
				case peer < c.broken:
					tally.Sent, failed = 1, failed+1
				default:
					tally = evidence.Tally{Sent: 1, Settled: completes}
				}
				now = now.Add(time.Second / 5)
				s.Update(map[PathKey]evidence.Tally{pathTo(peer): tally}, now)
			}
			require.LessOrEqual(t, failed, map[bool]int{false: 10, true: 40}[c.forged > 0])
			for _, passes := range []int{1, 0, 1, 0, 0} { // quick trials begin and end between two updates
				s.Update(map[PathKey]evidence.Tally{pathTo(0): {Sent: 1, Settled: passes}}, now)
			}
			for _, passes := range []int{1, 0, 1, 0, 0, 1, 1} {
				isOutlier := s.Verdict(pathTo(0)) == PathOutlier
				require.Equal(t, c.broken > 0, isOutlier, "while only single trials pass")
				s.Update(map[PathKey]evidence.Tally{pathTo(0): {Sent: 1}}, now)
				s.Update(map[PathKey]evidence.Tally{pathTo(0): {Settled: passes}}, now)
			}
			for peer := range c.peers {
				isOutlier := s.Verdict(pathTo(peer)) == PathOutlier
				require.False(t, isOutlier, "after two trials in a row have passed")
			}
		})
	}
}

// Noise on one path counts for the others in the update in which it begins, in whatever order a map yields them.
func TestNoiseCountsAtOnce(t *testing.T) {
	other := testPath
	other.Host = "c"
	for forged, want := range map[int]PathStage{0: PathOutlier, 2: PathInDoubt} {
		for range 100 {
			var s Completions
			now := time.Unix(0, 0)
			s.Update(map[PathKey]evidence.Tally{testPath: {Sent: minUnsettled}}, now)
			now = now.Add(minFailureSpan)
			s.Update(nil, now)
			s.Update(map[PathKey]evidence.Tally{
				testPath: {Sent: minUnsettled, Diverted: minFailures, Served: minFailures},
				other:    {Diverted: forged},
			}, now.Add(minComparison))
			require.Equal(t, want, s.Verdict(testPath), "with %d forged SYNs", forged)
		}
	}
}
