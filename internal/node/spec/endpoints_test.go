package spec

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/resolve"
)

// endpointSet is the slow oracle: every pair of address and port, one by one.
func endpointSet(list []dpr.Service) map[string]bool {
	set := make(map[string]bool)
	for _, s := range list {
		for port := int(s.Port); port <= int(max(s.Port, s.PortEnd)); port++ {
			for _, a := range s.Addrs {
				set[fmt.Sprint(s.Proto, a, port)] = true
			}
		}
	}
	return set
}

func TestSubtractEndpoints(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	service := func(name string) dpr.Service {
		first := uint16(1 + rng.IntN(12))
		s := dpr.Service{Name: name, Proto: dpr.TCP, Port: first, PortEnd: first + uint16(rng.IntN(6))}
		if rng.IntN(4) == 0 {
			s.Proto = dpr.UDP
		}
		for i := range byte(3) {
			if rng.IntN(2) == 0 {
				s.Addrs = append(s.Addrs, netip.AddrFrom4([4]byte{10, 0, 0, i}))
			}
		}
		return s
	}
	for range 2000 {
		s := service("old")
		var list []dpr.Service
		for range rng.IntN(4) {
			list = append(list, service("new"))
		}
		want := endpointSet([]dpr.Service{s})
		for e := range endpointSet(list) {
			delete(want, e)
		}
		rest := subtractEndpoints(s, list)
		require.Equal(t, want, endpointSet(rest), "%v without %v", s, list)
		sum := 0
		for _, r := range rest {
			require.True(t, r.Removed && r.Name == "old" && r.Proto == s.Proto)
			sum += len(endpointSet([]dpr.Service{r}))
		}
		require.Equal(t, len(want), sum, "each once")
	}
}

func TestSubtractPortsAtTheEnds(t *testing.T) {
	all := []PortRange{{1, 65535}}
	require.Equal(t, []PortRange{{1, 65534}}, subtractPorts(all, 65535, 65535))
	require.Equal(t, []PortRange{{2, 65535}}, subtractPorts(all, 1, 1))
	require.Empty(t, subtractPorts(all, 1, 65535))
}

func TestEndpointsOfFormerServices(t *testing.T) {
	own := netip.MustParseAddr("10.0.0.1")
	web := func(port, end uint16, addrs ...netip.Addr) Service {
		return Service{Name: "web", Proto: dpr.TCP, Ports: []PortRange{{port, end}}, Addrs: addrs}
	}
	sp := &Spec{Services: []Service{web(85, 95, own)}}
	former := []Service{web(80, 90, own), web(88, 99, own)}
	require.Equal(t, []dpr.Service{
		{Name: "web", Proto: dpr.TCP, Port: 85, PortEnd: 95, Addrs: []netip.Addr{own}},
		{Name: "web", Proto: dpr.TCP, Port: 80, PortEnd: 84, Addrs: []netip.Addr{own}, Removed: true},
		{Name: "web", Proto: dpr.TCP, Port: 96, PortEnd: 99, Addrs: []netip.Addr{own}, Removed: true},
	}, sp.Endpoints(former))
	require.NoError(t, dpr.Config{Services: sp.Endpoints(former)}.Validate())
}

func TestServiceGrowsToItsSubnet(t *testing.T) {
	sp := new(Spec)
	sp.Services = []Service{{Name: "web", Proto: dpr.TCP, Ports: []PortRange{{80, 80}}, Addrs: []netip.Addr{netip.MustParseAddr("2001:db8::")}}}
	former := []Service{{Name: "web", Proto: dpr.TCP, Ports: []PortRange{{80, 80}}, Addrs: []netip.Addr{netip.MustParseAddr("2001:db8::1")}}}
	require.NoError(t, dpr.Config{Services: sp.Endpoints(former)}.Validate())
}

func TestReportsAreForOthers(t *testing.T) {
	own, peer := netip.MustParseAddrPort("10.0.0.1:6082"), netip.MustParseAddrPort("10.0.0.2:6082")
	mapped := netip.AddrPortFrom(netip.AddrFrom16(own.Addr().As16()), own.Port())
	elsewhere := netip.AddrPortFrom(own.Addr(), 7)
	for want, report := range map[string][]netip.AddrPort{
		"[10.0.0.2:6082]":                 {own, peer},
		"[10.0.0.2:6082 10.0.0.1:7]":      {peer, mapped, elsewhere},
		"[10.0.0.1:6082]":                 {own},
		"[10.0.0.255:6082 10.0.0.2:6082]": {netip.MustParseAddrPort("10.0.0.255:6082"), peer},
	} {
		sp := Spec{Identity: Identity{Addr: own.Addr()}, Reporting: Reporting{ReportPort: own.Port()}}
		for _, to := range report {
			sp.Peers = append(sp.Peers, to.String())
		}
		require.Equal(t, want, fmt.Sprint(sp.ReportTargets(new(resolve.Cache))))
	}
}

// With another seed, consistent policies would move their clients in an upgrade.
func TestHashSeedDoesNotChange(t *testing.T) {
	var sp Spec
	sp.Cluster = "blue"
	require.Equal(t, "f5d5aed4000cae58f190fad3baaccf3a", fmt.Sprintf("%x", sp.HashSeed()))
}
