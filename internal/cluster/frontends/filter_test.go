package frontends

import (
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// onNetwork is the kernel of a host that is on a network and has the given addresses.
type onNetwork struct {
	network.NopStack
	netip.Prefix
	own []netip.Addr
}

func (l onNetwork) FilterPeerAddrs(list, _ []netip.Addr) ([]netip.Addr, error) {
	return slices.DeleteFunc(list, func(a netip.Addr) bool { return slices.Contains(l.own, a) }), nil
}

func (l onNetwork) OnLinkPrefix(a netip.Addr) (p netip.Prefix) {
	if l.Contains(a) {
		return l.Prefix
	}
	return p
}

// A peer may claim its node address, and others that are in AliasPrefixes or on this host's network.
func TestWrongAddressesAreFiltered(t *testing.T) {
	own, onLink := netip.MustParseAddr("192.0.2.1"), netip.MustParsePrefix("192.0.2.0/24")
	all6 := netip.MustParsePrefix("2001:db8::/32")
	management := netip.MustParseAddr("192.0.2.250") // another address of this host
	for name, tt := range map[string]struct {
		node, frontend string
		prefixes       []netip.Prefix
		want           bool
	}{
		"on this host's network":               {"192.0.2.2", "192.0.2.3", nil, true},
		"where it is":                          {"198.51.100.2", "198.51.100.2", nil, true},
		"elsewhere":                            {"198.51.100.2", "198.51.100.3", nil, false},
		"elsewhere, within AliasPrefixes":      {"198.51.100.2", "198.51.100.3", []netip.Prefix{netip.MustParsePrefix("198.51.100.0/24")}, true},
		"outside of AliasPrefixes":             {"192.0.2.2", "192.0.2.2", []netip.Prefix{netip.MustParsePrefix("198.51.100.0/24")}, false},
		"loopback, within AliasPrefixes":       {"192.0.2.2", "127.0.0.1", []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0")}, false},
		"where this host is dialled":           {"192.0.2.2", "192.0.2.1", nil, false},
		"another address of this host":         {"192.0.2.2", "192.0.2.250", nil, false},
		"the same, within AliasPrefixes":       {"192.0.2.2", "192.0.2.250", []netip.Prefix{onLink}, false},
		"where another peer is":                {"192.0.2.2", "192.0.2.9", nil, false},
		"where another is, in AliasPrefixes":   {"192.0.2.2", "192.0.2.9", []netip.Prefix{onLink}, false},
		"of the other family, not where it is": {"192.0.2.2", "2001:db8::2", nil, false},
		"a prefix, within AliasPrefixes":       {"192.0.2.2", "2001:db8:2::", []netip.Prefix{all6}, true},
		"in a prefix of this host's":           {"192.0.2.2", "2001:db8:1::2", []netip.Prefix{all6}, false},
		"a prefix that has this host":          {"192.0.2.2", "2001:db8:3::", []netip.Prefix{all6}, false},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{
				Node: netip.AddrPortFrom(own, 6080), AliasPrefixes: tt.prefixes,
				Services: []dpr.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{own, netip.MustParseAddr("2001:db8:1::"), netip.MustParseAddr("2001:db8:3::1")}}},
			}
			kernel := onNetwork{Prefix: onLink, own: []netip.Addr{own, management}}
			addr := netip.MustParseAddr(tt.frontend)
			peers, err := cfg.FilterPeers(kernel, map[string]reports.Member{
				"peer":  {ID: "peer", Node: netip.AddrPortFrom(netip.MustParseAddr(tt.node), 6080), Frontends: []netip.Addr{addr}},
				"other": {ID: "other", Node: netip.MustParseAddrPort("192.0.2.9:6080")},
			}, slog.New(slog.DiscardHandler))
			require.NoError(t, err)
			require.Contains(t, peers, "peer")
			require.Equal(t, tt.want, slices.Contains(peers["peer"].Frontends, addr))
		})
	}
}

// A host is not a peer if it reports an impossible address.
func TestInvalidPeersAreFiltered(t *testing.T) {
	cfg := Config{Node: netip.MustParseAddrPort("192.0.2.1:6080")}
	reported := make(map[string]reports.Member)
	for _, at := range []string{
		"192.0.2.2:6080", "192.0.2.2:6081", "192.0.2.2:0", "127.0.0.1:6080", "0.0.0.0:6080", "224.0.0.1:6080",
		"192.0.2.1:6080", "[2001:db8::2]:6080", "[fe80::1]:6080", "[::]:6080",
	} {
		reported[at] = reports.Member{ID: at, Node: netip.MustParseAddrPort(at)}
	}
	peers, err := cfg.FilterPeers(network.NopStack{}, reported, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	require.Equal(t, []string{"192.0.2.2:6080"}, slices.Collect(maps.Keys(peers)))
}

// logOfFilter returns what host "a" logs about a peer "b" with these frontends.
func logOfFilter(t *testing.T, link network.Addrs, frontends ...string) string {
	node, b := netip.MustParseAddrPort("192.0.2.1:6080"), reports.Member{ID: "b", Node: netip.MustParseAddrPort("192.0.2.2:6080")}
	for _, a := range frontends {
		b.Frontends = append(b.Frontends, netip.MustParseAddr(a))
	}
	var logged strings.Builder
	cfg := Config{ID: "a", Node: node, Services: []dpr.Service{{Addrs: []netip.Addr{node.Addr()}}}}
	_, err := cfg.FilterPeers(link, map[string]reports.Member{"b": b}, slog.New(slog.NewTextHandler(&logged, nil)))
	require.NoError(t, err)
	return logged.String()
}

func TestFirstProblemOfAnAliasIsLogged(t *testing.T) {
	require.Contains(t, logOfFilter(t, onNetwork{own: []netip.Addr{netip.MustParseAddr("127.0.0.1")}}, "127.0.0.1"), "no client can dial it")
}

func TestSharedAddressIsLogged(t *testing.T) {
	require.Regexp(t, `^.*same address.*addr=192.0.2.1 hosts="\[a b\]"\n$`, logOfFilter(t, network.NopStack{}, "192.0.2.1", "192.0.2.2", "192.0.2.2"))
}

func TestLimitOfAddressesIsLoggedOnce(t *testing.T) {
	cfg := Config{Node: netip.MustParseAddrPort("192.0.2.1:6080"), AliasPrefixes: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}}
	var warning AliasWarning
	var logged strings.Builder
	log := slog.New(slog.NewTextHandler(&logged, nil))
	for _, step := range []struct {
		name         string
		large, small int // peers with 16 addresses, and with one
		kept, lines  int
	}{
		{"all just fit", 192, 0, 3072, 0},
		{"a large peer among many small ones", 1, 1000, 1016, 0},
		{"one too many", 192, 1, 192*15 + 1, 1},
		{"more", 256, 0, 3072, 1},
		{"room again", 10, 0, 160, 1},
		{"too many again", 256, 0, 3072, 2},
	} {
		reported := make(map[string]reports.Member)
		for i := range step.large + step.small {
			first := netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 1})
			m := reports.Member{ID: first.String(), Node: netip.AddrPortFrom(first, 6080), Frontends: []netip.Addr{first}}
			for a := first.Next(); i < step.large && len(m.Frontends) < 16; a = a.Next() {
				m.Frontends = append(m.Frontends, a)
			}
			reported[m.ID] = m
		}
		peers, err := cfg.FilterPeers(network.NopStack{}, reported, log)
		require.NoError(t, err)
		warning.Update(reported, peers, log)
		kept := 0
		for _, m := range peers {
			kept += len(m.Frontends)
		}
		require.Equal(t, step.kept, kept, step.name)
		require.Equal(t, step.lines, strings.Count(logged.String(), "too many addresses"), step.name)
	}
}
