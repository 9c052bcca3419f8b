package hostnet

import (
	"errors"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
)

// On a host that routes by source, answers for peers take the route of answers from its own
// address: no other route leads to the client.
func TestAnswersFollowRoutesBySource(t *testing.T) {
	const table = 100
	w := newWorld(t)
	nl := w.b.Netlink()
	eth0, err := nl.LinkByName("eth0")
	require.NoError(t, err)
	for i, client := range addrs(w.client) {
		to, own := hostNet(client), hostNet(addrs(w.b)[i])
		require.NoError(t, nl.RouteAdd(&netlink.Route{Dst: to, Type: unix.RTN_UNREACHABLE}))
		require.NoError(t, nl.RouteAdd(&netlink.Route{Dst: to, LinkIndex: eth0.Attrs().Index, Table: table}))
		rule := netlink.NewRule()
		rule.Family, rule.Src, rule.Table, rule.Priority = []int{unix.AF_INET, unix.AF_INET6}[i], own, table, 1000
		require.NoError(t, nl.RuleAdd(rule))
	}
	before := dump(t, w.b)
	a := startEngine(t, w.a, w.config(w.a, false), handOver)
	require.NoError(t, a.net.SetPeers([]dpr.Peer{peerAt(w.b, dpr.ByLink)}))
	a.net.Offload()
	a.net.Beat()
	b := startEngine(t, w.b, w.config(w.b, false), nil)
	require.NoError(t, b.net.SetPeers([]dpr.Peer{peerAt(w.a, dpr.ByLink)}))
	serveEcho(t, w.b, ":80")
	for _, own := range addrs(w.a) {
		c := dial(t, w.client, netip.AddrPortFrom(own, port))
		echo(t, c, 100_000)
		finish(t, c)
	}
	require.NoError(t, b.net.Close())
	require.NoError(t, b.queue.Close())
	requireSame(t, before, dump(t, w.b))
}

func TestRulesFollowTheHosts(t *testing.T) {
	r := newRig(t).start(member(linked))
	copies := func() (list [][2]int) {
		rules, err := r.nl.RuleList(unix.AF_INET)
		require.NoError(t, err)
		for _, rule := range rules {
			if rule.Protocol == ruleProtocol {
				require.Equal(t, "240.0.0.0/4", rule.Src.String())
				list = append(list, [2]int{rule.Table, rule.Priority})
			}
		}
		return list
	}
	for _, want := range [][2]int{{100, 1000}, {100, 1000}, {101, 1000}, {101, 999}} {
		rule := r.routeBySource(want[0], want[1])
		require.NoError(t, errors.Join(r.syncRules(), r.nl.RuleDel(rule)))
		require.Equal(t, [][2]int{want}, copies())
	}
	rule := r.routeBySource(101, 999)
	before, err := r.nl.RuleList(unix.AF_INET)
	require.NoError(t, errors.Join(err, r.syncRules()))
	after, err := r.nl.RuleList(unix.AF_INET)
	require.NoError(t, err)
	require.Equal(t, before, after, "a copy that is right keeps its place")
	six := netlink.NewRule()
	six.Family, six.Src, six.Table, six.Protocol = unix.AF_INET6, shadowNet(false), 101, ruleProtocol
	require.NoError(t, errors.Join(r.nl.RuleAdd(six), removeRules(r.nl)))
	require.ErrorIs(t, r.nl.RuleDel(six), unix.ENOENT)
	require.Empty(t, copies())
	require.NoError(t, r.SetServices([]dpr.Service{{Proto: dpr.TCP, Port: port, Addrs: addrs(r.host)[1:]}}))
	require.Empty(t, copies(), "no service has that address any more")
	require.NoError(t, r.nl.RuleDel(rule), "the host's own rule has stayed")
	require.Equal(t, "fdca:7203::/32", shadowNet(false).String())
}
