package status

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestFindObstacle(t *testing.T) {
	own := netip.MustParseAddr("192.0.2.1")
	elsewhere := netip.MustParseAddr("198.51.100.1")
	far := map[string]probe.Distance{"b": {IsFar: true}, "c": {IsFar: true}}
	other := []reports.ServiceReport{{ID: reports.HashService("other")}}
	for name, tt := range map[string]struct {
		mode   dpr.ForwardingMode
		change func(s *Status)
		want   string
	}{
		"a LAN":                    {dpr.L2, nil, ""},
		"a source filter":          {dpr.TunnelAndBack, nil, "lets no host send"},
		"a source filter and move": {dpr.TunnelAndBack, func(s *Status) { s.Settings.MovesAddrs = true }, ""},
		"a subnet that is routed":  {dpr.Tunnel, nil, "MAC address"},
		"a tunnel by choice":       {dpr.Tunnel, func(s *Status) { s.Settings.ForwardingMode = dpr.Tunnel }, ""},
		"move, but no path":        {dpr.NoPath, func(s *Status) { s.Settings.MovesAddrs = true }, "no probe"},
		"a shared address":         {dpr.Tunnel, func(s *Status) { s.Members[1].Frontends = []netip.Addr{own} }, "share"},
		"another host is off":      {dpr.L2, func(s *Status) { s.PresumedUnreachable = []string{"c"} }, "majority"},
		"another host is dead":     {dpr.L2, func(s *Status) { s.PresumedDead = []string{"c"} }, ""},
		"peers stopped or unwilling": {dpr.L2, func(s *Status) {
			s.Members[1].NoTakeover = true
			s.Members[2].State = reports.Down
		}, "its peers begin no takeover"},
		"peers stopped": {dpr.L2, func(s *Status) {
			s.Members[1].State = reports.Down
			s.Members[2].State = reports.Down
		}, "no peer that could"},
		"a dry run behind a source filter": {dpr.TunnelAndBack, func(s *Status) {
			s.NoTakeover = InDryRun
			s.Members[1].NoTakeover = true
			s.Members[2].NoTakeover = true
		}, "lets no host send"},
		"a dry run": {dpr.L2, func(s *Status) {
			s.NoTakeover = InDryRun
			s.Members[1].NoTakeover = true
			s.Members[2].NoTakeover = true
		}, "a dry run begins no takeover"},
		"three sites": {dpr.L2, func(s *Status) { s.Distances = far }, ""},
		"two zones":   {dpr.L2, func(s *Status) { s.Members = s.Members[:2] }, ""},
		"two sites": {dpr.L2, func(s *Status) {
			s.Members = s.Members[:2]
			s.Distances = far
		}, "two distant hosts"},
		"a second network": {dpr.L2, func(s *Status) {
			s.Members[0].Frontends = []netip.Addr{own, elsewhere}
			s.Services["web"] = ServiceState{Addrs: []netip.Addr{own, elsewhere}}
		}, "not on all"},
		"b has another service": {dpr.L2, func(s *Status) { s.Members[1].Services = other }, ""},
		"c has another service": {dpr.L2, func(s *Status) { s.Members[2].Services = other }, ""},
		"no peer has a service": {dpr.L2, func(s *Status) {
			s.Services["mail"] = ServiceState{Addrs: []netip.Addr{own}}
		}, "lacks mail"},
	} {
		paths := []probe.PathStatus{{Frontend: netip.AddrPortFrom(own, 80), OK: tt.mode != dpr.NoPath, Mode: tt.mode}}
		s := Status{
			Members:  []reports.Member{{ID: "a", Local: true, Frontends: []netip.Addr{own}}, {ID: "b", State: reports.Up}, {ID: "c", State: reports.Up}},
			Services: map[string]ServiceState{"web": {Addrs: []netip.Addr{own}}},
			Paths:    map[string][]probe.PathStatus{"b": paths, "c": paths},
		}
		for i := range s.Members {
			s.Members[i].Services = []reports.ServiceReport{{ID: reports.HashService("web")}}
		}
		s.Members[1].Frontends = []netip.Addr{netip.MustParseAddr("192.0.2.2")}
		if tt.change != nil {
			tt.change(&s)
		}
		got, survivor := s.FindObstacle(func(owner, _ *reports.Member) bool { return slices.Contains(owner.Frontends, own) })
		require.Equal(t, tt.want == "", got.Why == "", "%s: %v", name, got)
		require.Contains(t, got.Why, tt.want, name)
		isPair := name == "two zones" || name == "another host is dead"
		require.Equal(t, isPair, survivor == "b", "%s: only the survivor of a pair needs its gateway", name)
	}
}
