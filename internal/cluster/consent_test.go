package cluster_test

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
)

// The faults of TestSimulation are short. Here chance has minutes to hide a healthy host.
func TestLossyHostClaimsNoHealthyOne(t *testing.T) {
	for percent := 10; percent <= 90; percent += 20 {
		for direction := range directions {
			for hosts := 3; hosts <= 5; hosts++ {
				t.Run(fmt.Sprint(percent, directions[direction], hosts), func(t *testing.T) {
					s := newStory(t, hosts, func(w *world) { w.rng = rand.New(rand.NewPCG(*firstSeed, 0)) })
					a := s.hosts[0]
					s.makeLossy(a, percent, direction)
					defer s.makeLossy(a, 0, 0)
					const limit = 5 * time.Minute
					require.Equal(t, limit, s.timeUntil(limit, func() bool { return a.kernel.captured != 0 }))
				})
			}
		}
	}
}

func TestHostThatHeardItsOnlyPeerBadlyTakesNothingOver(t *testing.T) {
	for soundFor, isTaken := range map[time.Duration]bool{0: false, time.Minute: true} {
		s := newStory(t, 2)
		a, b := s.hosts[0], s.hosts[1]
		a.lossIn = 30
		s.runFor(time.Minute)
		a.lossIn = 0
		s.runFor(soundFor)
		s.powerOff(b)
		s.runFor(time.Minute)
		require.Equal(t, isTaken, s.isTaken(b)())
		require.Equal(t, cluster.Dead, a.stateOf(b), "its clients get their resets in any case")
	}
}

// An unreachable host would lose its UDP sessions.
func TestLossyHostIsUnreachableOnlyWhenItDies(t *testing.T) {
	s := newStory(t, 3)
	a, b := s.hosts[0], s.hosts[1]
	a.lossIn = 40
	a.lossOut = 40
	s.runFor(20 * time.Second)
	const limit = 10 * time.Minute
	require.Equal(t, limit, s.timeUntil(limit, func() bool { return b.stateOf(a) >= cluster.Unreachable }))
	s.powerOff(a)
	require.Less(t, s.timeUntil(time.Minute, s.isTaken(a)), 12*time.Second)
}

// Reports are too few to show a bad link before chance hides its host for the first time.
func TestHostWithLossyPathsKeepsItsAddressUntilItDies(t *testing.T) {
	countTakeovers := func(lossyPeers ...string) (n int) {
		for seed := range uint64(100) {
			s := newStory(t, 3, func(w *world) { w.rng = rand.New(rand.NewPCG(seed, 0)) })
			a := s.hosts[0]
			a.lossOut = 70
			for _, h := range s.hosts {
				h.lossyPeers = lossyPeers
			}
			s.runFor(30 * time.Second)
			n += s.counts[takeovers]
			s.powerOff(a)
			require.Less(t, s.timeUntil(time.Minute, s.isTaken(a)), 12*time.Second)
		}
		return n
	}
	require.Positive(t, countTakeovers())
	require.Zero(t, countTakeovers("a"))
}

func TestTakeoverWaitsForAPeerThatHasLatelyReported(t *testing.T) {
	s := newStory(t, 3)
	s.stopRouter(s.hosts[1])
	s.powerOff(s.hosts[0])
	requireAbout(t, 10*time.Second, s.timeUntil(time.Minute, s.isTaken(s.hosts[0])))
}

func TestAddressIsPassedOnWhenItsStandbyDies(t *testing.T) {
	s := newStory(t, 3)
	owner := s.hosts[0]
	s.powerOff(owner)
	s.runFor(time.Minute)
	standby, last := s.hosts[1], s.hosts[2]
	if last.kernel.captured != 0 {
		standby, last = last, standby
	}
	s.powerOff(standby)
	hasBoth := func() bool { return bits.OnesCount64(uint64(last.kernel.captured)) == 2 }
	require.Less(t, s.timeUntil(time.Minute, hasBoth), 5*time.Second)
}

func TestGatewayBreaksATieOnlyBetweenNearHosts(t *testing.T) {
	for name, tt := range map[string]struct {
		hosts     int
		isFar     bool
		takeovers int
	}{"two zones": {2, false, 2}, "two sites": {2, true, 0}, "three sites": {3, true, 1}} {
		s := newStory(t, tt.hosts, func(w *world) {
			w.routed = true
			for _, h := range w.hosts {
				h.far = map[string]bool{"a": tt.isFar, "b": tt.isFar, "c": tt.isFar}
			}
		})
		a, b := s.hosts[0], s.hosts[1]
		a.side = 1
		s.runFor(time.Minute)
		require.Equal(t, tt.takeovers, s.counts[takeovers], name)
		require.Equal(t, cluster.Dead, b.stateOf(a), name)

		s.stopRouter(a)
		a.far = nil // no probe gets through
		s.startRouter(a)
		s.runFor(time.Minute)
		require.Equal(t, !tt.isFar, s.isTaken(b)(), name)
		a.side = 0
	}
}
