package probe

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

// A star is a host's table of paths, whose peers reply at once.
type star struct {
	*pathTable
	t       *testing.T
	owed    map[dpr.PeerID]int // the percents of a probe that each path has yet to lose
	now     time.Time
	targets []probeTarget
	logged  []string // "+b" when b is blamed, and "-b" when it is sound again; the link has no name
}

// newStar returns a star with working paths to the peers "b", "c" and so on.
func newStar(t *testing.T, peers int) *star {
	s := &star{pathTable: newTestTable(), t: t, owed: make(map[dpr.PeerID]int), now: time.Now()}
	s.targets = targetsFor(false, strings.Split("bcdefghijklmnopqrstu"[:peers], "")...)
	for i := range s.targets {
		s.targets[i].peer = dpr.PeerID(i)
	}
	s.setTargets(s.targets)
	s.playRound(t, allWork)
	return s
}

// play lets time pass while the paths lose these percentages of their probes, at even intervals.
// Each lossy peer sends an alert first, as it does when it misses reports.
func (s *star) play(d time.Duration, losses ...int) {
	for i, loss := range losses {
		if loss > 0 {
			s.handleAlert(s.targets[i].key.peer)
		}
	}
	for end := s.now.Add(d); s.now.Before(end); s.now = s.now.Add(measureInterval) {
		probes := s.measureLoss(s.now, s.log)
		probes = append(probes, s.compareLoss(s.now, s.log)...)
		for i := range probes {
			peer := probes[i].Peer
			s.owed[peer] += losses[peer]
			if s.owed[peer] >= 100 {
				s.owed[peer] -= 100
				continue
			}
			h := parsed(s.t, replyTo(s.t, probes[i].Packet))
			s.handleReply(&h, s.now, func(*probedPath) {})
			s.handleLossReply(&h, s.now)
		}
	}
	s.publish()
}

func (s *star) log(peer string, percent int) {
	if percent > 0 {
		s.logged = append(s.logged, "+"+peer)
	} else {
		s.logged = append(s.logged, "-"+peer)
	}
}

func (s *star) listBlamed() (peers string) {
	for _, to := range s.targets {
		if s.results.Load().IsBlamed(to.key.peer) {
			peers += to.key.peer
		}
	}
	return peers
}

func TestWhoIsBlamedForLoss(t *testing.T) {
	for name, tt := range map[string]struct {
		losses []int
		blamed string
		logged []string
	}{
		"two hosts":                   {[]int{30}, "b", []string{"+b", "-b"}},
		"one of two peers":            {[]int{30, 0}, "b", []string{"+b", "-b"}},
		"one peer, and little else":   {[]int{30, 2, 2, 2, 2, 2, 2}, "b", []string{"+b", "-b"}},
		"half of the peers":           {[]int{30, 70, 0, 0}, "bc", []string{"+b", "+c", "-b", "-c"}},
		"another rack":                {[]int{30, 30, 30, 30, 0, 0, 0}, "bcde", []string{"+b", "+c", "+d", "+e", "-b", "-c", "-d", "-e"}},
		"both peers":                  {[]int{30, 30}, "", []string{"+", "-"}},
		"two racks of two":            {[]int{30, 30, 0}, "bc", []string{"+b", "+c", "-b", "-c"}},
		"most peers":                  {[]int{30, 30, 30, 30, 0}, "", []string{"+", "-"}},
		"a full link":                 {slices.Repeat([]int{15}, 7), "", []string{"+", "-"}},
		"a link that is far too full": {slices.Repeat([]int{70}, 12), "", []string{"+", "-"}},
	} {
		s := newStar(t, len(tt.losses))
		s.play(30*time.Second, tt.losses...)
		require.Equal(t, tt.blamed, s.listBlamed(), name)
		require.True(t, s.results.Load().IsLossy("b"), name)
		s.play(20*time.Second, make([]int, len(tt.losses))...)
		require.Empty(t, s.meters, name)
		require.ElementsMatch(t, tt.logged, s.logged, name)
	}
}

func TestBlameFollowsTheLoss(t *testing.T) {
	s := newStar(t, 3)
	for _, phase := range []struct {
		name        string
		losses      []int
		blamed      string
		isLinkLossy bool
	}{
		{"the link is full", []int{40, 40, 40}, "", true},
		{"a bad peer remains", []int{40, 0, 0}, "b", false},
		{"the link fills again, but the peer is far worse", []int{55, 15, 15}, "b", true},
		{"the peer is repaired", []int{15, 15, 15}, "", true},
	} {
		s.play(40*time.Second, phase.losses...)
		require.Equal(t, phase.blamed, s.listBlamed(), phase.name)
		require.Equal(t, phase.isLinkLossy, s.isLinkLossy, phase.name)
	}
}

func TestLossIsShownOnceItsCauseIsKnown(t *testing.T) {
	for name, tt := range map[string]struct {
		losses  []int
		lasts   time.Duration
		isShown bool
	}{
		"the path is still being compared": {[]int{50, 0, 0}, 2 * time.Second, false},
		"it has been blamed":               {[]int{50, 0, 0}, 4 * time.Second, true},
		"most paths are lossy":             {[]int{50, 50, 0}, 2 * time.Second, true},
	} {
		s := newStar(t, 3)
		s.play(tt.lasts, tt.losses...)
		require.True(t, s.results.Load().IsLossy("b"), name)
		require.Equal(t, tt.isShown, s.results.Load().Describe(nil, nil)["b"][0].Loss > 0, name)
	}
}

// The path to c loses all probes for a few rounds, while that to b has lost some.
func TestNoPathBreaksByChanceWhileTheLinkIsSuspected(t *testing.T) {
	for _, isBlamed := range []bool{false, true} {
		s := newStar(t, 2)
		s.handleAlert("b")
		s.meters["b"].lost = minLost
		s.meters["b"].isBlamed = isBlamed
		for range probeFall + 1 {
			s.playRound(t, func(x *probe) bool { return x.Peer == 0 })
		}
		require.Equal(t, isBlamed, s.paths[s.targets[1].key].best == nil)
	}
}
