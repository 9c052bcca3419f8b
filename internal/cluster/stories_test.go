package cluster_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A story is a simulated world with the default times, and faults that a test chooses. The invariants of
// TestSimulation hold in it too.
type story struct {
	*world
	t *testing.T
}

// newStory returns a cluster that has settled. The options apply before its routers start.
func newStory(t *testing.T, hosts int, options ...func(*world)) story {
	const tick = 500 * time.Millisecond / period
	w := newWorld(1, hosts, timing{tick, 54 * period, 20 * period, int(24 * time.Hour / tick)})
	w.trace = new(strings.Builder)
	for _, option := range options {
		option(w)
	}
	for _, h := range w.hosts {
		w.startRouter(h)
	}
	s := story{w, t}
	t.Cleanup(func() {
		w.endFaults()
		if !t.Failed() {
			w.settle()
		}
		if t.Failed() || w.failure != "" {
			t.Errorf("%s\n%s", w.failure, w.trace)
		}
	})
	s.runFor(10 * time.Second)
	require.Zero(t, w.findViolation(true))
	return s
}

func (s story) runFor(d time.Duration) { s.run(int(d / s.tick)) }

// timeUntil returns how long it takes until a condition holds, or the limit.
func (s story) timeUntil(limit time.Duration, holds func() bool) time.Duration {
	began := s.now
	for !holds() && s.duration(s.now-began) < limit {
		s.advance()
	}
	return s.duration(s.now - began)
}

// standbyOf returns the host that has taken over an owner, or nil.
func (s story) standbyOf(owner *host) *host {
	if i := slices.IndexFunc(s.hosts, func(h *host) bool { return h != owner && h.repliesFor(owner) }); i >= 0 {
		return s.hosts[i]
	}
	return nil
}

func (s story) isTaken(owner *host) func() bool {
	return func() bool { return s.standbyOf(owner) != nil }
}

func (h *host) stateOf(o *host) cluster.State { return h.router.out.Peer(o.id).State }

func (h *host) seesDead(o *host) func() bool {
	return func() bool { return h.stateOf(o) == cluster.Dead }
}

func requireAbout(t *testing.T, want, got time.Duration) {
	t.Helper()
	require.InDelta(t, want.Seconds(), got.Seconds(), 0.75)
}

func TestTimesOfTakeoverAndDeath(t *testing.T) {
	for phase := range period {
		s := newStory(t, 4)
		a, b := s.hosts[0], s.hosts[1]
		s.runFor(time.Minute + s.duration(phase))
		doomed := a.served & a.frontendFlows
		require.NotZero(t, doomed)
		s.powerOff(a)
		taken := s.timeUntil(time.Minute, s.isTaken(a))
		require.LessOrEqual(t, taken, 2*time.Second)
		standby := s.standbyOf(a)
		require.True(t, standby.router.held.has(a.n), "its own flows wait for it")
		died := taken + s.timeUntil(time.Minute, b.seesDead(a))
		require.InDelta(t, 27.25, died.Seconds(), 0.75)
		require.Less(t, died+s.timeUntil(time.Minute, func() bool { return standby.router.held == 0 }), 30*time.Second)
		require.Equal(t, cluster.Final, standby.router.out.Peer(a.id).Takeover.Phase)
	}
}

// shownState returns the word for another host in a host's status, or "" if only its reports decide that.
func (h *host) shownState(o *host) string {
	s := status.Status{ID: h.id}
	s.DescribeCluster(nil, h.router.out, h.router.out.Now)
	member := h.router.out.Peer(o.id).Member
	if state := s.StateOf(member); state != member.State.String() {
		return state
	}
	return ""
}

func TestAllHostsShowATakenOverHostAsUnreachable(t *testing.T) {
	s := newStory(t, 8)
	off := s.hosts[0]
	stopped := s.hosts[1]
	s.stopRouter(stopped)
	s.runFor(10 * time.Second)
	s.powerOff(off)
	s.runFor(7 * time.Second)
	require.NotNil(t, s.standbyOf(off))
	withoutVerdict := 0
	for _, h := range s.hosts[2:] {
		require.Equal(t, status.Unreachable, h.shownState(off), h.id)
		require.Empty(t, h.shownState(stopped), h.id)
		if h.stateOf(off) == cluster.Suspect {
			withoutVerdict++
		}
	}
	require.Equal(t, 3, withoutVerdict, "the hosts that are not failover peers")
}

func TestRestartedRouterShowsADeadHostAsDead(t *testing.T) {
	s := newStory(t, 8)
	dead := s.hosts[0]
	restarted := s.hosts[1]
	s.stopRouter(restarted)
	s.powerOff(dead)
	s.runFor(33 * time.Second)
	s.startRouter(restarted)
	s.runFor(7 * time.Second)
	require.Equal(t, status.Dead, restarted.shownState(dead))
	require.Less(t, restarted.stateOf(dead), cluster.Dead, "only its own pings may reset clients")

	s.powerOn(dead)
	s.runFor(6 * time.Second)
	require.Empty(t, restarted.shownState(dead), "it responds to pings, although no router runs there")
}

func TestNobodyWaitsForAnUnwillingFailoverPeer(t *testing.T) {
	var unwilling set
	for range maxHosts / 4 {
		s := newStory(t, maxHosts/2, func(w *world) {
			for i := range unwilling.all() {
				w.hosts[i].noTakeover = true
			}
		})
		s.powerOff(s.hosts[0])
		require.LessOrEqual(t, s.timeUntil(time.Minute, s.isTaken(s.hosts[0])), 2*time.Second)
		unwilling |= only(s.standbyOf(s.hosts[0]).n)
		s.runFor(time.Minute)
		require.Equal(t, 1, s.counts[takeovers])
	}
}

func TestDryRunBeginsNoTakeover(t *testing.T) {
	s := newStory(t, 3)
	owner := s.hosts[0]
	for _, h := range s.hosts {
		h.setDryRun(true)
	}
	s.powerOff(owner)
	s.runFor(time.Minute)
	require.Zero(t, s.counts[takeovers])

	for _, h := range s.hosts[1:] {
		h.setDryRun(false)
	}
	require.LessOrEqual(t, s.timeUntil(time.Minute, s.isTaken(owner)), 5*time.Second)
}

// The standby goes on, and no other failover peer tries to replace it, although these are willing.
func TestDryRunEndsNoTakeover(t *testing.T) {
	for _, hosts := range []int{2, 3, 6} {
		s := newStory(t, hosts)
		owner := s.hosts[0]
		s.powerOff(owner)
		s.runFor(10 * time.Second)
		standby := s.standbyOf(owner)
		require.NotNil(t, standby)

		standby.setDryRun(true)
		hasChanged := func() bool {
			isRival := func(h *host) bool { return h != standby && h.router.out.Peer(owner.id).Takeover.Phase != cluster.Idle }
			return s.standbyOf(owner) != standby || slices.ContainsFunc(s.hosts[1:], isRival)
		}
		require.Equal(t, time.Minute, s.timeUntil(time.Minute, hasChanged), "%d hosts", hosts)
		require.Equal(t, 1, s.counts[takeovers])
		standby.setDryRun(false)
	}
}

// Whichever peer has most of the owner's services takes it over, and does not wait for the turns of the others.
func TestFailoverPeerHasTheOwnersServices(t *testing.T) {
	const hosts = 6
	all := []reports.ServiceReport{{ID: reports.HashService("web")}, {ID: reports.HashService("api")}, {ID: reports.HashService("mail")}}
	for best := 1; best < hosts; best++ {
		s := newStory(t, hosts, func(w *world) {
			for _, h := range w.hosts {
				h.services = all[:1]
			}
			w.hosts[0].services = all
			w.hosts[best].services = all[1:]
		})
		owner := s.hosts[0]
		s.powerOff(owner)
		require.LessOrEqual(t, s.timeUntil(time.Minute, s.isTaken(owner)), 2*time.Second)
		s.runFor(time.Minute)
		require.Same(t, s.hosts[best], s.standbyOf(owner))
		require.Equal(t, 1, s.counts[takeovers])
	}
}

// Each standby in turn loses power, also the three that were the failover peers at first.
func TestFailoverPeersAreReplaced(t *testing.T) {
	s := newStory(t, 16)
	owner := s.hosts[0]
	s.powerOff(owner)
	for range 5 {
		require.Less(t, s.timeUntil(time.Minute, s.isTaken(owner)), 5*time.Second)
		s.runFor(time.Second)
		s.powerOff(s.standbyOf(owner))
	}
}

// The switch isolates a host from all but one of its peers, so each failover peer in turn finds it unreachable.
func TestNoTakeoverWhileAPeerHearsTheOwner(t *testing.T) {
	for _, hosts := range []int{3, 5, 16} {
		s := newStory(t, hosts)
		owner, witness := s.hosts[0], s.hosts[hosts-1]
		owner.cut = (only(hosts) - 1) &^ only(owner.n) &^ only(witness.n)
		s.runFor(time.Minute)
		require.Zero(t, s.counts[takeovers], hosts)
		require.Equal(t, cluster.Dead, s.hosts[1].stateOf(owner))

		s.powerOff(owner)
		require.Less(t, s.timeUntil(time.Minute, s.isTaken(owner)), 7*time.Second, hosts)
		owner.cut = 0
	}
}

// The new router responds to the failover peer before it has heard the owner. After a short restart, the failover peer
// does not even know yet that the router is new.
func TestWitnessMayRestartItsRouter(t *testing.T) {
	for name, tt := range map[string]struct {
		pause  time.Duration
		pinned bool
	}{
		"at once":                      {pinned: true},
		"after a pause":                {pause: 4 * time.Second, pinned: true},
		"at once, without state":       {},
		"after a pause, without state": {pause: 4 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStory(t, 3, func(w *world) { w.hosts[2].pinned = tt.pinned })
			owner := s.hosts[0]
			witness := s.hosts[2]
			owner.cut = only(1)
			s.runFor(10 * time.Second)
			s.stopRouter(witness)
			s.runFor(tt.pause)
			owner.dropsOutbound = true
			s.startRouter(witness)
			s.runFor(3 * time.Second)
			owner.dropsOutbound = false
			s.runFor(20 * time.Second)
			require.Zero(t, s.counts[takeovers])
			owner.cut = 0
		})
	}
}

// The owner dies while the witness restarts, so the new router has nothing to say about it.
func TestWordOfARestartedWitnessExpires(t *testing.T) {
	s := newStory(t, 3)
	owner := s.hosts[0]
	witness := s.hosts[2]
	witness.noTakeover = true
	owner.cut = only(1)
	s.runFor(10 * time.Second)
	s.stopRouter(witness)
	s.powerOff(owner)
	s.startRouter(witness)
	require.Less(t, s.timeUntil(time.Minute, s.isTaken(owner)), s.duration(s.gracePeriod)+2*time.Second)
	owner.cut = 0
}

// The owner comes back, but the switch isolates it from its standby.
func TestStandbyLearnsThatOthersHearTheOwnerAgain(t *testing.T) {
	s := newStory(t, 5, func(w *world) { w.routed = true })
	owner := s.hosts[0]
	s.powerOff(owner)
	s.runFor(time.Minute)
	owner.cut = only(s.standbyOf(owner).n)
	s.startRouter(owner)
	require.Less(t, s.timeUntil(time.Minute, func() bool { return !s.isTaken(owner)() }), 6*time.Second)
	owner.cut = 0
}

func TestPeerThatLagsIsNoWitness(t *testing.T) {
	for lagging := 1; lagging < 5; lagging++ {
		s := newStory(t, 5)
		s.hosts[lagging].router.frozen = true
		s.runFor(s.tick)
		s.powerOff(s.hosts[0])
		s.runFor(time.Second)
		s.hosts[lagging].router.frozen = false // it now reads the owner's last report
		require.Less(t, s.timeUntil(time.Minute, s.isTaken(s.hosts[0])), 3*time.Second)
	}
}

// Only the failover peers need to know at once. But so does an entry host whose UDP flows wait for the verdict.
func TestWhoFindsAHostUnreachableAtOnce(t *testing.T) {
	for isAwaited, want := range map[bool]int{false: 3, true: 15} {
		s := newStory(t, 16)
		gone := s.hosts[0]
		for _, h := range s.hosts {
			if isAwaited {
				h.awaited = []string{gone.id}
			}
		}
		s.powerOff(gone)
		s.runFor(2 * time.Second)
		knowing := slices.DeleteFunc(slices.Clone(s.hosts[1:]), func(h *host) bool { return h.stateOf(gone) != cluster.Unreachable })
		require.Len(t, knowing, want)
		s.runFor(26 * time.Second)
		for _, h := range s.hosts[1:] {
			require.Equal(t, cluster.Dead, h.stateOf(gone))
		}
	}
}

// If half of the hosts are gone at once, the network must be the cause. Of two, the gateway decides.
func TestWhoIsDead(t *testing.T) {
	for _, tt := range []struct {
		hosts, off      int
		unplugged, dead bool
	}{
		{2, 1, false, true}, {2, 0, true, false}, {3, 1, false, true}, {3, 2, false, false}, {3, 0, true, false},
		{4, 2, false, false}, {5, 2, false, true}, {9, 4, false, true}, {9, 5, false, false},
	} {
		t.Run(fmt.Sprintf("%+v", tt), func(t *testing.T) {
			s := newStory(t, tt.hosts)
			judge := s.hosts[tt.hosts-1]
			for _, h := range s.hosts[:tt.off] {
				s.powerOff(h)
			}
			judge.unplugged = tt.unplugged
			s.runFor(time.Minute)
			require.Equal(t, tt.dead, judge.seesDead(s.hosts[0])())
			require.Equal(t, tt.dead, s.isTaken(s.hosts[0])())
			judge.unplugged = false
		})
	}
}

func TestHostsThatAreGoneLoseTheirVote(t *testing.T) {
	for name, leave := range map[string]func(story, *host){
		"removed": func(s story, h *host) { s.remove(h); s.powerOff(h) },
		"dead":    func(s story, h *host) { s.powerOff(h); s.runFor(30 * time.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newStory(t, 6)
			for _, h := range s.hosts[3:] {
				leave(s, h)
			}
			s.runFor(10 * time.Second)
			require.Equal(t, name == "dead", s.isTaken(s.hosts[5])())
			s.powerOff(s.hosts[0])
			require.LessOrEqual(t, s.timeUntil(time.Minute, s.isTaken(s.hosts[0])), 2*time.Second)
		})
	}
}

func TestHalfOfTheHostsLoseTheirVoteAfterAnHour(t *testing.T) {
	s := newStory(t, 4)
	s.powerOff(s.hosts[0])
	s.powerOff(s.hosts[1])
	require.InDelta(t, 60, s.timeUntil(2*time.Hour, s.isTaken(s.hosts[0])).Minutes(), 0.1)
}

// With two of five hosts gone, one late report of a third ends the quorum for a moment.
func TestOnlyALongLossOfQuorumDelaysADeath(t *testing.T) {
	for outage, death := range map[time.Duration]time.Duration{time.Second: 16 * time.Second, 5 * time.Second: 27 * time.Second} {
		s := newStory(t, 5)
		s.powerOff(s.hosts[0])
		s.powerOff(s.hosts[1])
		s.runFor(10 * time.Second)
		s.hosts[2].unplugged = true
		s.runFor(outage)
		require.Equal(t, cluster.Suspect, s.hosts[4].stateOf(s.hosts[2]))
		s.hosts[2].unplugged = false
		requireAbout(t, death, s.timeUntil(time.Minute, s.hosts[4].seesDead(s.hosts[0])))
	}
}

func TestSilenceDuringASuspensionDoesNotCount(t *testing.T) {
	s := newStory(t, 2)
	a, b := s.hosts[0], s.hosts[1]
	s.powerOff(a)
	s.runFor(2 * time.Second)
	b.router.frozen = true
	s.runFor(time.Minute)
	b.router.frozen = false
	require.Greater(t, s.timeUntil(time.Minute, b.seesDead(a)), 20*time.Second)
}

func TestPingsFromBeforeASuspensionDoNotCount(t *testing.T) {
	s := newStory(t, 3)
	a, b := s.hosts[0], s.hosts[1]
	s.powerOff(a)
	s.runFor(26 * time.Second)
	b.router.frozen = true
	s.startRouter(a)
	s.runFor(time.Minute)
	b.router.frozen = false
	s.runFor(10 * time.Second)
	require.Zero(t, s.counts[deaths])
}

// The report that a suspended router finds in its socket is older than it seems.
func TestOldReportRevivesNoRetiredHost(t *testing.T) {
	s := newStory(t, 3)
	a, b, c := s.hosts[0], s.hosts[1], s.hosts[2]
	c.router.frozen = true
	s.runFor(time.Second)
	s.remove(a)
	s.powerOff(a)
	s.runFor(10 * time.Second)
	c.router.frozen = false
	s.runFor(time.Minute)
	require.Equal(t, []cluster.State{cluster.Left, cluster.Left}, []cluster.State{b.stateOf(a), c.stateOf(a)})
	require.Zero(t, s.counts[takeovers])
}

func TestHostWithoutRouter(t *testing.T) {
	for pinned, want := range map[bool]cluster.State{true: cluster.Silent, false: cluster.Dead} {
		s := newStory(t, 3, func(w *world) { w.hosts[0].pinned = pinned })
		a, b := s.hosts[0], s.hosts[1]
		s.stopRouter(a)
		s.runFor(25 * time.Second)
		require.Equal(t, cluster.Silent, b.stateOf(a))
		s.runFor(time.Minute)
		require.Equal(t, want, b.stateOf(a), "only pinned flows outlive their router")
		require.Equal(t, pinned, b.router.held != 0)
		require.Zero(t, s.counts[takeovers])
	}
}

func TestFlappingHostIsTakenOverTwice(t *testing.T) {
	s := newStory(t, 2)
	a := s.hosts[0]
	flap := func(times int) {
		for range times {
			a.unplugged = true
			s.runFor(4 * time.Second)
			a.unplugged = false
			s.runFor(4 * time.Second)
		}
	}
	flap(6)
	require.Equal(t, 2, s.counts[takeovers])
	a.unplugged = true
	require.Less(t, s.timeUntil(time.Minute, s.isTaken(a)), 11*time.Second, "one that stays away must be taken over")
	a.unplugged = false
	s.runFor(3 * time.Minute)
	flap(1)
	require.Equal(t, 4, s.counts[takeovers])
}

// Where addresses move by routes, a standby does not hear the owner claim its address.
func TestHostComesBackWithoutRouter(t *testing.T) {
	s := newStory(t, 3, func(w *world) { w.routed = true })
	a := s.hosts[0]
	s.powerOff(a)
	s.runFor(5 * time.Second)
	s.powerOn(a)
	requireAbout(t, 10500*time.Millisecond, s.timeUntil(time.Minute, func() bool { return !s.isTaken(a)() }))
	s.runFor(time.Minute)
	require.Equal(t, 1, s.counts[takeovers])
}

func TestStandbyForwardsUntilTheOwnersRouterMovesItsAddress(t *testing.T) {
	s := newStory(t, 3, func(w *world) {
		w.routed = true
		w.movesAddrs = true
	})
	a := s.hosts[0]
	isHandedBack := func() bool { return s.standbyOf(a) == nil }
	s.powerOff(a)
	s.runFor(5 * time.Second)
	s.powerOn(a)
	require.Equal(t, 2*time.Minute, s.timeUntil(2*time.Minute, isHandedBack))
	s.startRouter(a)
	require.Less(t, s.timeUntil(time.Minute, isHandedBack), 2*time.Second)
	require.Equal(t, 1, s.counts[takeovers])
}

func TestTakeoverEnds(t *testing.T) {
	for name, tt := range map[string]struct {
		end   func(story, *host)
		after time.Duration
	}{
		"the limit":      {func(story, *host) {}, 4 * time.Minute},
		"a stranger":     {func(s story, h *host) { s.reuse(h, true, true) }, 0},
		"carom forget":   {func(s story, h *host) { s.forget(s.hosts[2], h) }, 0},
		"the owner back": {func(s story, h *host) { s.startRouter(h) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStory(t, 5, func(w *world) { w.takeoverLimit = int(5 * time.Minute / w.tick) })
			a := s.hosts[0]
			s.powerOff(a)
			s.runFor(time.Minute)
			standby := s.standbyOf(a)
			require.NotEqual(t, 2, standby.n, "the update must travel")
			s.stopRouter(standby) // which must not make it last longer
			s.startRouter(standby)
			s.timeUntil(time.Minute, s.isTaken(a))
			require.Same(t, standby, s.standbyOf(a))
			tt.end(s, a)
			ended := s.timeUntil(time.Hour, func() bool { return standby.kernel.captured == 0 })
			require.InDelta(t, tt.after.Seconds(), ended.Seconds(), 2)
			s.runFor(time.Minute)
			require.Equal(t, 2, s.counts[takeovers])
		})
	}
}

// The standby gives the address back before the owner has seen its claim, and a third host serves the flow.
func TestOwnerFindsFlowsThatBeganOutOfItsSight(t *testing.T) {
	s := newStory(t, 3)
	a, b, c := s.hosts[0], s.hosts[1], s.hosts[2]
	a.cut = only(b.n) | only(c.n)
	s.timeUntil(5*time.Second, s.isTaken(a))
	if s.standbyOf(a) == c {
		b, c = c, b
	}
	a.cut = only(b.n)
	begun := func() bool { return b.kernel.known&a.frontendFlows&c.served&^a.kernel.known != 0 }
	require.Less(t, s.timeUntil(20*time.Second, begun), 20*time.Second)
	s.runFor(time.Second)
	a.cut = 0
	s.runFor(10 * time.Second)
	require.Zero(t, s.counts[flowsReset])
}

func TestHostThatWasForgottenByMistake(t *testing.T) {
	s := newStory(t, 3)
	a, b := s.hosts[0], s.hosts[1]
	s.forget(b, a)
	s.runFor(5 * time.Second)
	s.stopRouter(b)
	s.startRouter(b)
	require.Equal(t, cluster.Suspect, b.stateOf(a))
	require.Zero(t, s.counts[flowsReset])
}

// A peer whose router is away cannot tell the standby which UDP sessions it serves.
func TestDatagramsWaitForAPeerWithoutRouter(t *testing.T) {
	for name, tt := range map[string]struct {
		after func(story, *host) // what happens 10 s after the failure
		wait  time.Duration      // from then on
	}{
		"it stays away": {func(story, *host) {}, 5 * time.Second},
		"the standby restarts": {func(s story, _ *host) {
			standby := s.standbyOf(s.hosts[0])
			s.stopRouter(standby)
			s.startRouter(standby)
			s.runFor(2 * time.Second)
		}, 3 * time.Second},
		"it returns": {story.startRouter, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStory(t, 5)
			owner, peer := s.hosts[0], s.hosts[1]
			s.stopRouter(peer)
			s.powerOff(owner)
			s.runFor(10 * time.Second)
			require.False(t, s.holdsNoDatagrams())
			tt.after(s, peer)
			requireAbout(t, tt.wait, s.timeUntil(time.Minute, s.holdsNoDatagrams))
		})
	}
}

// The standby need not be a failover peer of the other hosts that have failed.
func TestDatagramsWaitForNoDeadHost(t *testing.T) {
	for _, dead := range []int{1, 4} {
		s := newStory(t, 16)
		for _, h := range s.hosts[:dead] {
			s.powerOff(h)
		}
		require.Less(t, s.timeUntil(time.Minute, s.isTaken(s.hosts[0])), time.Minute)
		require.LessOrEqual(t, s.timeUntil(time.Minute, s.holdsNoDatagrams), 1500*time.Millisecond)
	}
}

func (s story) holdsNoDatagrams() bool {
	return !slices.ContainsFunc(s.hosts, func(h *host) bool {
		return h.router != nil && h.router.out != nil && len(h.router.out.HoldNewFlows) > 0
	})
}
