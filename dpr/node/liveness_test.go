package node

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/loadinfo"
)

// A gatewayStub is a kernel that only simulates whether its gateway answers.
type gatewayStub struct {
	datapathtest.Idle
	answers bool
}

func (g gatewayStub) Alone(context.Context) bool { return !g.answers }

// Whether a host is dead depends on how many others are silent: if half are, the network is to blame.
func TestWhoIsDead(t *testing.T) {
	const period = time.Second
	long, short := 61*period, 10*period
	for name, tt := range map[string]struct {
		silent []time.Duration // how long each peer has been silent
		change func(n *Node)
		dead   []bool
	}{
		"one of five":                      {[]time.Duration{long, 0, 0, 0}, nil, []bool{true, false, false, false}},
		"one that may come back":           {[]time.Duration{short, 0, 0, 0}, nil, []bool{false, false, false, false}},
		"two of five":                      {[]time.Duration{long, long, 0, 0}, nil, []bool{true, true, false, false}},
		"two of four: the network":         {[]time.Duration{long, long, 0}, nil, []bool{false, false, false}},
		"all others: the network":          {[]time.Duration{long, long, long}, nil, []bool{false, false, false}},
		"all others, gateway there":        {[]time.Duration{long, long}, func(n *Node) { n.host.system = systemOf(gatewayStub{answers: true}) }, []bool{false, false}},
		"beside one without a router":      {[]time.Duration{long, long}, func(n *Node) { n.signs.heard("1", time.Now().Add(time.Hour)) }, []bool{true, false}},
		"one of two, gateway there":        {[]time.Duration{long}, func(n *Node) { n.host.system = systemOf(gatewayStub{answers: true}) }, []bool{true}},
		"one of two, gateway away":         {[]time.Duration{long}, func(n *Node) { n.host.system = systemOf(gatewayStub{}) }, []bool{false}},
		"one of two, without a gateway":    {[]time.Duration{long}, nil, []bool{false}},
		"one that never answered anything": {[]time.Duration{long, 0, 0}, func(n *Node) { n.signs.of["0"].answered = false }, []bool{false, false, false}},
		"one whose kernel answers":         {[]time.Duration{long, 0, 0}, func(n *Node) { n.signs.heard("0", time.Now()) }, []bool{false, false, false}},
		"one whose connections ended with its router": {[]time.Duration{long, 0, 0}, func(n *Node) {
			n.signs.started("0", true)
			n.signs.refused("0", time.Now().Add(-long))
			n.signs.refused("0", time.Now())
		}, []bool{true, false, false}},
		"the same while the network is down":  {[]time.Duration{long, long, 0}, func(n *Node) { n.signs.of["0"].ended = time.Now().Add(-long) }, []bool{false, false, false}},
		"the same, but it has reported since": {[]time.Duration{short, 0, 0}, func(n *Node) { n.signs.of["0"].ended = time.Now().Add(-long) }, []bool{false, false, false}},
		"one whose router may start again": {[]time.Duration{long, 0, 0}, func(n *Node) {
			n.signs.started("0", true)
			n.signs.refused("0", time.Now().Add(-short))
		}, []bool{false, false, false}},
		"one whose connections outlive its router": {[]time.Duration{long, 0, 0}, func(n *Node) {
			n.signs.refused("0", time.Now().Add(-long))
		}, []bool{false, false, false}},
		"while this host was stopped": {[]time.Duration{long, 0, 0}, func(n *Node) { n.signs.since = time.Now().Add(-short) }, []bool{false, false, false}},
		"after two that are known dead": {[]time.Duration{long, long, long, 0}, func(n *Node) {
			n.signs.of["1"].dead, n.signs.of["2"].dead = true, true
		}, []bool{true, true, true, false}},
	} {
		t.Run(name, func(t *testing.T) {
			now := time.Now()
			n := &Node{cfg: Config{Period: period}, signs: newSigns(), host: Host{system: systemOf(datapathtest.Idle{})}}
			n.signs.since = now.Add(-time.Hour)
			members := []loadinfo.Member{{ID: "own", Local: true, Node: netip.MustParseAddrPort("192.0.2.1:1")}, {ID: "no router, so no vote"}}
			for i, age := range tt.silent {
				id := fmt.Sprint(i)
				members = append(members, loadinfo.Member{ID: id, Age: age, Node: netip.MustParseAddrPort("192.0.2.2:1")})
				n.signs.heard(id, now.Add(-age))
				for range lostQuestions * min(1, int(age/period)) {
					n.signs.silent(id)
				}
			}
			if tt.change != nil {
				tt.change(n)
			}
			n.judge(t.Context(), members)
			for i, dead := range tt.dead {
				require.Equal(t, dead, n.signs.dead(fmt.Sprint(i)), i)
			}
		})
	}
}

func TestSignsOfLife(t *testing.T) {
	s, now := newSigns(), time.Now()
	lose := func() { s.silent("b") }
	for _, step := range []struct {
		name                              string
		do                                func()
		alive, missing, expected, changed bool
	}{
		{name: "never answered", do: func() { s.look(now, time.Second) }},
		{name: "asked", do: func() { s.begin("b") }},
		{name: "started", do: func() { s.started("b", false) }, alive: true, expected: true},
		{name: "one question lost", do: lose, expected: true},
		{name: "two lost", do: lose, expected: true},
		{name: "three lost", do: lose, missing: true, expected: true, changed: true},
		{name: "four lost", do: lose, missing: true, expected: true},
		{name: "a short pause", do: func() { s.look(now.Add(pausePeriods*time.Second), time.Second) }, missing: true, expected: true},
		{name: "long work", do: func() { s.worked(now.Add(time.Minute)); s.look(now.Add(time.Minute), time.Second) }, missing: true, expected: true},
		{name: "a suspension", do: func() { s.look(now.Add(time.Hour), time.Second) }, alive: true, expected: true},
		{name: "dead", do: func() { s.reportedMissing("b", true) }, missing: true},
		{name: "its kernel answers", do: func() { s.refused("b", now) }, alive: true, expected: true, changed: true},
		{name: "left", do: func() { s.leave("b") }, alive: true},
		{name: "started unpinned", do: func() { s.started("b", true) }, alive: true, expected: true},
		{name: "dead again", do: func() { s.reportedMissing("b", true) }, missing: true},
		{name: "only its kernel answers", do: func() { s.refused("b", now) }, changed: true},
		{name: "its router answers", do: func() { s.heard("b", now) }, alive: true, expected: true},
	} {
		s.changed = make(chan struct{}, 1)
		step.do()
		require.Equal(t, []bool{step.alive, step.missing, step.expected, step.changed},
			[]bool{s.alive("b"), s.missing("b"), s.expected("b"), len(s.changed) == 1}, step.name)
	}
}

// With two of five hosts missing, one late report of a third used to restart the wait for their death.
func TestShortDoubtPutsOffNoDeath(t *testing.T) {
	for lasts, dead := range map[time.Duration]bool{time.Second - 1: true, time.Second: false} {
		s, now := newSigns(), time.Now().Add(time.Hour)
		s.heard("b", time.Now())
		s.setOff(true, now, time.Second)
		s.setOff(true, now.Add(lasts), time.Second)
		s.setOff(false, now.Add(lasts), time.Second)
		for range lostQuestions {
			s.silent("b")
		}
		s.markIfDead(&loadinfo.Member{ID: "b", Age: time.Hour}, time.Minute, now.Add(lasts))
		require.Equal(t, dead, s.dead("b"), lasts)
	}
}

func TestSilenceDuringAnOutageProvesNothing(t *testing.T) {
	s, m := newSigns(), &loadinfo.Member{ID: "b", Age: time.Hour}
	s.heard("b", time.Now())
	over := time.Now().Add(time.Hour)
	s.setOff(true, over, 0)
	for range lostQuestions {
		s.silent("b")
	}
	s.markIfDead(m, time.Minute, over.Add(time.Minute-1))
	require.False(t, s.dead("b"))
	s.markIfDead(m, time.Minute, over.Add(time.Minute))
	require.True(t, s.dead("b"))
	s.setOff(true, over, 0)
	s.markIfDead(m, time.Minute, over.Add(time.Minute))
	require.True(t, s.dead("b"), "another outage does not revive it")
}

// A slowGateway answers after a time that could pass for a suspension.
type slowGateway struct{ neighbours }

func (*slowGateway) Alone(context.Context) bool {
	<-time.After((pausePeriods + 1) * loadinfo.DefaultPeriod)
	return false
}

func TestSlowRoundsPutOffNoDeath(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		n.host.system, n.current.Load().AliasPrefixes = systemOf(new(slowGateway)), []netip.Prefix{onLink}
		n.signs.started("b", false)
		runUntilEnd(t, n.failover.run)
		<-time.After(35 * time.Second)
		require.True(t, n.signs.dead("b"))
		require.Equal(t, []string{"b"}, n.failover.hosts())
	})
}

// Connections of the control channel may have broken unnoticed when a host went missing.
func TestMissingHostRenewsTheChannel(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		var dials atomic.Int32
		unanswered := n.host.Dial
		answeringPeer(t, n)
		dial := n.host.Dial
		n.host.Dial = func(ctx context.Context, to netip.AddrPort) (net.Conn, error) { dials.Add(1); return dial(ctx, to) }
		n.channel, _ = n.newChannel()
		n.host.Dial = unanswered
		b := n.board.Member("b", <-time.After(time.Second))
		for _, want := range []int32{1, 1, 2, 2} {
			once, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			n.inquireOf(once, b)
			cancel()
			require.NoError(t, n.ask(t.Context(), &b, askLife, nil, nil))
			require.Equal(t, want, dials.Load())
		}
	})
}
