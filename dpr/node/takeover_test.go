package node

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/loadinfo"
)

// neighbours is the kernel of a host that shares its network with all others. It records for whom it answers.
type neighbours struct {
	datapathtest.Idle
	answered, announced, lost []netip.Addr
	taken                     bool // its owner answers at the address
}

var (
	onLink  = netip.MustParsePrefix("192.0.2.0/24")
	missing = netip.MustParseAddr("192.0.2.2")
)

func (*neighbours) Network(a netip.Addr) (p netip.Prefix) {
	if onLink.Contains(a) {
		return onLink
	}
	return p
}
func (l *neighbours) Answer(addrs []netip.Addr) error { l.answered = addrs; return nil }

func (l *neighbours) Lost([]netip.Addr) []netip.Addr         { return l.lost }
func (l *neighbours) Announce(addrs []netip.Addr) error      { l.announced = addrs; return nil }
func (l *neighbours) Taken(context.Context, netip.Addr) bool { return l.taken }

// mute returns a channel whose questions nobody answers.
func mute(t *testing.T) *control.Channel {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { ln.Close() })
	c, err := control.New(control.Config{
		ID: "own", Listener: ln, Known: func(netip.Addr) bool { return false }, Handler: http.NotFoundHandler(),
		Dial: func(context.Context, netip.AddrPort) (net.Conn, error) { return nil, net.ErrClosed },
	})
	require.NoError(t, err)
	return c
}

// A host answers at the addresses of a missing one only if they are that one's alone, and if nobody
// can have made them up.
func TestWhoseAddressesAreTaken(t *testing.T) {
	const period = time.Second
	require.Greater(t, rank("missing", "own"), rank("missing", "another"), "this host is to do it")
	for name, tt := range map[string]struct {
		change func(cfg *Config, n *Node, members []loadinfo.Member)
		taken  bool
	}{
		"one host is missing":       {func(*Config, *Node, []loadinfo.Member) {}, true},
		"NoTakeover":                {func(c *Config, _ *Node, _ []loadinfo.Member) { c.NoTakeover = true }, false},
		"no key":                    {func(c *Config, _ *Node, _ []loadinfo.Member) { c.Keys = nil }, false},
		"no key, but AliasPrefixes": {func(c *Config, _ *Node, _ []loadinfo.Member) { c.Keys, c.AliasPrefixes = nil, []netip.Prefix{onLink} }, true},
		"outside of AliasPrefixes": {func(c *Config, _ *Node, _ []loadinfo.Member) {
			c.AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("198.51.100.0/24")}
		}, false},
		"two hosts claim the address": {func(_ *Config, _ *Node, m []loadinfo.Member) { m[2].Dialled = m[1].Dialled }, false},
		"half of the hosts are silent": {func(_ *Config, n *Node, m []loadinfo.Member) {
			m[2].Age = m[1].Age
			n.signs.heard("another", time.Now().Add(-m[2].Age))
		}, false},
		"its kernel answers":               {func(_ *Config, n *Node, _ []loadinfo.Member) { n.signs.heard("missing", time.Now()) }, false},
		"its neighbours hear it":           {func(_ *Config, n *Node, _ []loadinfo.Member) { n.host.Network.(*neighbours).taken = true }, false},
		"its kernel answered a moment ago": {func(_ *Config, n *Node, _ []loadinfo.Member) { n.signs.of["missing"].last = time.Now() }, false},
		"it never answered":                {func(_ *Config, n *Node, _ []loadinfo.Member) { n.signs.of["missing"].answered = false }, false},
		"on another network":               {func(_ *Config, _ *Node, m []loadinfo.Member) { m[1].Dialled = m[2].Dialled }, false},
		"it comes and goes": {func(_ *Config, n *Node, _ []loadinfo.Member) {
			n.failover.moves["missing"] = []time.Time{time.Now(), time.Now()}
		}, false},
		"it came and went long ago": {func(_ *Config, n *Node, _ []loadinfo.Member) {
			n.failover.moves["missing"] = []time.Time{time.Now().Add(-movesTime), time.Now().Add(-movesTime)}
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			link := new(neighbours)
			cfg := Config{ID: "own", Period: period, Keys: []loadinfo.Key{{ID: 1}}, Logger: slog.New(slog.DiscardHandler)}
			engine, err := dpr.New(dpr.Config{MaxFlows: 1})
			require.NoError(t, err)
			defer engine.Close()
			n := &Node{
				engine: engine, signs: newSigns(), host: Host{system: systemOf(link)}, channel: mute(t), board: loadinfo.NewBoard(loadinfo.BoardConfig{}),
			}
			n.failover = newFailover(n)
			members := []loadinfo.Member{
				{ID: "own", Local: true, Node: netip.MustParseAddrPort("192.0.2.1:1")},
				{ID: "missing", Age: 10 * period, Node: netip.AddrPortFrom(missing, 1), Dialled: []netip.Addr{missing}},
				{ID: "another", Node: netip.MustParseAddrPort("203.0.113.1:1"), Dialled: []netip.Addr{netip.MustParseAddr("203.0.113.1")}},
			}
			n.signs.heard("missing", time.Now().Add(-10*period))
			for range lostQuestions {
				n.signs.silent("missing")
			}
			tt.change(&cfg, n, members)
			n.cfg = cfg
			n.current.Store(&setup{Config: cfg})
			n.judge(t.Context(), members)
			n.failover.decide(t.Context(), roster{members, time.Now()})
			if tt.taken {
				require.Equal(t, []netip.Addr{missing}, link.answered)
				require.Contains(t, n.failover.hosts(), "missing")
			} else {
				require.Empty(t, link.answered)
			}
		})
	}
}

// Config.Move is called until it succeeds, or until the address is no longer wanted.
func TestMove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		calls, ended := 0, false
		m := newMover(&Config{Logger: slog.New(slog.NewTextHandler(&log, nil))})
		m.cfg.Move = func(ctx context.Context, a netip.Addr) error {
			require.Equal(t, missing, a)
			if calls++; calls < 3 {
				return errors.New("the provider is busy")
			}
			<-ctx.Done()
			ended = true
			return ctx.Err()
		}
		m.want(t.Context(), []netip.Addr{missing})
		<-time.After(2*moveAgain + time.Second)
		synctest.Wait()
		require.Equal(t, 3, calls)
		require.Equal(t, 2, strings.Count(log.String(), "the provider is busy"))
		require.False(t, ended)
		m.want(t.Context(), []netip.Addr{missing})
		require.False(t, ended, "it is still to be here")
		m.want(t.Context(), nil)
		m.running.Wait()
		require.True(t, ended)
		require.Equal(t, 3, calls)
	})
}

// Packets are held for a silent peer only if it can come back. Otherwise they would be held for ever.
func TestWhoIsAwaited(t *testing.T) {
	for name, tt := range map[string]struct {
		past    func(n *Node)
		awaited bool
	}{
		"never answered":        {func(*Node) {}, false},
		"silent before a query": {func(n *Node) { n.signs.started("b", false) }, true},
		"dead":                  {func(n *Node) { n.signs.reportedMissing("b", true) }, false},
		"left":                  {func(n *Node) { n.signs.started("b", false); n.leaves("b") }, false},
		"left and joined again": {func(n *Node) { n.signs.started("b", false); n.leaves("b"); n.signs.started("b", false) }, true},
	} {
		t.Run(name, func(t *testing.T) {
			n := &Node{cfg: Config{Period: time.Second}, signs: newSigns()}
			n.current.Store(new(setup))
			tt.past(n)
			silent := loadinfo.Member{ID: "b", Node: netip.AddrPortFrom(missing, 1), Age: time.Minute}
			r := newRecaller(n)
			r.of["b"], silent.Steady = query{answered: time.Now()}, time.Hour
			require.Equal(t, tt.awaited, !r.complete(roster{[]loadinfo.Member{silent}, time.Now()}))
		})
	}
}

// A host that has lost an address does not compete for it with the one that has taken over.
func TestLostAddressIsNotAnnounced(t *testing.T) {
	kept, link := missing.Next(), &neighbours{lost: []netip.Addr{missing}}
	cfg := Config{ID: "own", Addr: missing, Period: time.Second, Services: []Service{{Addrs: []netip.Addr{missing, kept}}}, Logger: slog.New(slog.DiscardHandler)}
	n := &Node{cfg: cfg, signs: newSigns(), host: Host{system: systemOf(link)}}
	n.current.Store(&setup{Config: cfg})
	f := newFailover(n)
	f.own.check(time.Now())
	standby := loadinfo.Member{ID: "b", Node: netip.AddrPortFrom(kept.Next(), 1), Takeovers: []loadinfo.HostID{loadinfo.HashHost("own")}}
	f.reclaim(t.Context(), roster{[]loadinfo.Member{standby}, time.Now()}, false)
	require.Equal(t, []netip.Addr{kept}, link.announced)
}

// A host that is known only from a peer's takeover gets its full time, however old its last report is. It
// serves connections until then, unless it leaves for good.
func TestHostKnownSecondHand(t *testing.T) {
	n := &Node{cfg: Config{Period: time.Second}, signs: newSigns()}
	n.failover, n.signs.since = newFailover(n), time.Now().Add(-time.Hour)
	m := loadinfo.Member{ID: "b", Node: netip.AddrPortFrom(missing, 1), Age: time.Hour, State: loadinfo.Down}
	n.signs.reportedMissing("b", false)
	n.signs.markIfDead(&m, 30*time.Second, time.Now())
	require.True(t, n.stays(&m, false, nil))
	require.Equal(t, loadinfo.Up, m.State)
	n.signs.leave("b")
	require.False(t, n.stays(&m, true, nil))
}

// A host's death does not show that an unknown connection was its own, until all others were queried.
func TestDeathWaitsForQueries(t *testing.T) {
	n := &Node{cfg: Config{ID: "own", Period: time.Second}, signs: newSigns(), host: Host{system: systemOf(new(neighbours))}}
	f, now := newFailover(n), time.Now()
	n.current.Store(new(setup))
	n.signs.reportedMissing("dead", true)
	f.set("dead", &takeover{addrs: []netip.Addr{missing}, since: now})
	c := roster{[]loadinfo.Member{
		{ID: "dead", Node: netip.AddrPortFrom(missing, 1), Age: time.Minute},
		{ID: "server", Node: netip.AddrPortFrom(missing.Next(), 1)},
	}, now}
	f.recaller.of["server"] = query{answered: now.Add(-time.Second)}
	f.decide(t.Context(), c)
	require.Empty(t, f.settled(), "its answer is older than the takeover")
	f.recaller.of["server"] = query{answered: now}
	f.recaller.of["dead"], n.signs.of["dead"].dead = query{mute: true}, false
	f.decide(t.Context(), c)
	require.Empty(t, f.settled(), "answers are not enough either")
	n.signs.of["dead"].dead = true
	f.decide(t.Context(), c)
	require.Equal(t, []netip.Addr{missing}, f.settled())
}

// On a slowLink, only one address is taken, and every question takes a second.
type slowLink struct{ datapathtest.Idle }

func (slowLink) Taken(_ context.Context, a netip.Addr) bool {
	<-time.After(time.Second)
	return a == missing
}

// Each address of a missing host used to delay its takeover by one more timeout.
func TestAddressesAreTriedTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		require.Equal(t, ips("192.0.2.1", "192.0.2.3"), vacant(t.Context(), slowLink{}, ips("192.0.2.1", "192.0.2.2", "192.0.2.3")))
		require.Equal(t, time.Second, time.Since(began))
	})
}

// A host that still answers at one address is taken over only if it has evidently lost its node address.
func TestHostThatKeepsAnAddress(t *testing.T) {
	for node, taken := range map[string]bool{"192.0.2.3": true, "192.0.2.2": false, "203.0.113.2": false} {
		withPeer(t, func(t *testing.T, n *Node, _ *stub) {
			n.host.system, n.current.Load().Keys = systemOf(new(oneTaken)), make([]loadinfo.Key, 1)
			n.cfg.Move = func(context.Context, netip.Addr) error { return nil }
			b := loadinfo.Member{ID: "b", Node: addrPorts(node + ":6080")[0], Dialled: ips(node, "192.0.2.2", "192.0.2.4")}
			n.failover.takeOver(t.Context(), &b, roster{})
			require.Equal(t, taken, len(n.failover.hosts()) == 1, node)
		})
	}
}

type oneTaken struct{ neighbours }

func (*oneTaken) Taken(_ context.Context, a netip.Addr) bool { return a == missing }
