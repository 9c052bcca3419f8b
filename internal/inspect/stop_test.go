package inspect

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestStop(t *testing.T) {
	forwards := status.Conns{Redirected: 3}
	routed := status.Obstacle{Why: "no peer is on the same network"}
	keep := status.Drain{NoRedirects: true}
	for name, tt := range map[string]struct {
		status             status.Status
		isDrained, mayStop bool
		wouldBreak         int
	}{
		"serves":                      {status.Status{Conns: status.Conns{Served: 2, Redirected: 3}}, false, false, 2},
		"a standby would forward":     {status.Status{Conns: forwards}, true, true, 0},
		"no standby":                  {status.Status{Conns: forwards, NoStandby: routed}, true, false, 3},
		"no standby, between clients": {status.Status{NoStandby: routed}, true, false, 0},
		"no standby, and out of DNS":  {status.Status{NoStandby: routed, Drain: keep}, true, true, 0},
		"leaves for good":             {status.Status{Conns: forwards, Drain: keep}, false, false, 3},
		"its program would reset":     {status.Status{Conns: forwards, ResetsAtStop: true}, false, false, 3},
	} {
		tt.status.Members = []reports.Member{{State: reports.Up}}
		got := viewStop(&tt.status)
		require.Equal(t, tt.isDrained, got.Remaining == "", name)
		require.Equal(t, tt.mayStop, got.MayStop, name)
		require.Equal(t, tt.wouldBreak, got.WouldBreak, name)
	}
}

func TestDrainDoesNotEndWhileClientsStay(t *testing.T) {
	s := &status.Status{Drain: status.Drain{NoNewFlows: true}, Services: map[string]status.ServiceState{"web": {}}}
	require.Empty(t, viewStop(s).Remaining)
	s.Services["mail"] = status.ServiceState{NoUsablePeer: true}
	require.Contains(t, viewStop(s).Remaining, "clients of mail that dial it, since no peer can serve them")
	s.Services["web"] = status.ServiceState{DryRun: new(status.DryRun)}
	require.Contains(t, viewStop(s).Remaining, "its policy is stay")
}

func TestPeersTakeClients(t *testing.T) {
	drain := status.Drain{NoNewFlows: true}
	for name, tt := range map[string]struct {
		ofHost, ofService status.Drain
		service           status.ServiceState
		blocked           string
		want              bool
	}{
		"the host drains":        {ofHost: drain, want: true},
		"the service drains":     {ofService: drain, want: true},
		"no drain":               {},
		"the host keeps clients": {ofHost: status.Drain{NoNewFlows: true, NoRedirects: true}, ofService: drain},
		"a bound client":         {ofHost: drain, service: status.ServiceState{BoundClients: 1}},
		"no peer":                {ofHost: drain, service: status.ServiceState{NoUsablePeer: true}},
		"no peer for IPv6":       {ofHost: drain, service: status.ServiceState{OnlyServedHere: []netip.Addr{netip.IPv6Loopback()}}},
		"no peer for a port":     {ofHost: drain, service: status.ServiceState{LonePort: 443}},
		"a dry run":              {ofHost: drain, service: status.ServiceState{DryRun: new(status.DryRun)}},
		"no packets arrive":      {ofHost: drain, blocked: "an ingress qdisc"},
	} {
		s := status.Status{
			Drain:         tt.ofHost,
			ServiceDrains: map[string]status.Drain{"web": tt.ofService},
			Services:      map[string]status.ServiceState{"web": tt.service},
		}
		s.DatapathStats.Blocked = tt.blocked
		require.Equal(t, tt.want, viewService(&s, "web").PeersTakeClients, name)
	}
}

// The restart of an embedding server is that of its router, whichever of its services was drained.
func TestServiceDrainAwaitsWhatItsProgramWouldReset(t *testing.T) {
	s := &status.Status{
		ServiceDrains: map[string]status.Drain{"web": {NoNewFlows: true}},
		Services:      map[string]status.ServiceState{"web": {}},
		Conns:         status.Conns{Redirected: 3},
	}
	require.Empty(t, remainingOf(s, "web"))
	s.ResetsAtStop = true
	require.Contains(t, remainingOf(s, "web"), "end when its program stops")
}

func TestDrainDoesNotStrandAnAddress(t *testing.T) {
	s := &status.Status{
		Members:  []reports.Member{{State: reports.Up}},
		Drain:    status.Drain{NoNewFlows: true},
		Services: map[string]status.ServiceState{"web": {}},
	}
	require.True(t, viewStop(s).MayStop)

	s.Services["web"] = status.ServiceState{OnlyServedHere: []netip.Addr{netip.MustParseAddr("2001:db8::1")}}
	require.False(t, viewStop(s).MayStop)
	require.Regexp(t, "web at 2001:db8::1.*serve such an address or port on a peer, or take it out of the service", viewStop(s).Remaining)
	s.ServiceDrains = map[string]status.Drain{"web": s.Drain}
	require.Contains(t, remainingOf(s, "web"), "2001:db8::1")
	s.Services["web"] = status.ServiceState{LonePort: 443}
	require.False(t, viewStop(s).MayStop)
	require.Contains(t, remainingOf(s, "web"), "web at port 443")

	s.Drain.NoRedirects = true
	require.True(t, viewStop(s).MayStop, "--keep lets the host go")
}

// A drain with --keep fails while clients are bound, so the advice must not begin with it.
func TestAdviceLetsBoundClientsLeaveFirst(t *testing.T) {
	s := &status.Status{Members: []reports.Member{{State: reports.Up}}, NoStandby: status.Obstacle{Why: "no peer is on the same network"}}
	require.Contains(t, viewStop(s).Why, "and then drain it with --keep")
	s.Services = map[string]status.ServiceState{"web": {BoundClients: 1}}
	require.Contains(t, viewStop(s).Why, "until its bound clients have left, and at last with --keep")
}
