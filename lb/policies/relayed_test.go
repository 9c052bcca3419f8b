package policies

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// inACloud returns the snapshot of the first of some hosts, whose peers are all relayed.
func inACloud(conns ...uint32) *lb.Snapshot {
	s := snapshotOf(0, conns...)
	for i := range s.Hosts {
		h := &s.Hosts[i]
		h.Relayed = i > 0
		h.Feed.Live = newGauge()
		h.Feed.Idle = newGauge()
		h.Feed.Waiting = newGauge()
	}
	return s
}

func TestRelayedPeersNeedAClearReason(t *testing.T) {
	for name, tt := range map[string]struct {
		edit func(hosts []lb.Host)
		want int
	}{
		"chance explains the difference": {func([]lb.Host) {}, 0},
		"a peer replies directly":        {func(h []lb.Host) { h[1].Relayed = false }, 1},
		"clearly more connections":       {func(h []lb.Host) { h[0].Feed.Reported = 30 }, 2},
		"as many, but for a small host":  {func(h []lb.Host) { h[0].Weight = 1 }, 2},
		"clearly more active ones":       {func(h []lb.Host) { h[0].Feed.Reported = 22; counter(h[1].Feed.Idle).Store(9) }, 1},
		"clearly more idle ones":         {func(h []lb.Host) { counter(h[0].Feed.Idle).Store(3) }, 2},
		"one request is no queue":        {func(h []lb.Host) { counter(h[0].Feed.Waiting).Store(1) }, 0},
		"a queue":                        {func(h []lb.Host) { counter(h[0].Feed.Waiting).Store(2) }, 2},
		"this host drains":               {func(h []lb.Host) { h[0].Flags |= lb.Draining }, 2},
	} {
		s := inACloud(12, 9, 5)
		tt.edit(s.Hosts)
		picker := LeastConnections{}.Build(s)
		require.Equal(t, tt.want, servingHost(t, s, picker.Pick(lb.Flow{}, 0)), name)
		require.Equal(t, tt.want == 0, picker.(lb.QuotaPicker).LocalQuota() > 0, name)
	}
	require.Equal(t, []int{0, 0, 1}, shares(t, IgnorePrice{LeastConnections{}}, inACloud(12, 9, 5), 1, 1), "the control")
}

// The connections come at once, so none is idle yet.
func TestStormOfConnectionsSpreadsOverRelayedPeers(t *testing.T) {
	for hosts := 2; hosts <= 4; hosts++ {
		s := inACloud(make([]uint32, hosts)...)
		picker := LeastConnections{}.Build(s)
		served := make([]int, hosts)
		for i := range uint64(300) {
			host := servingHost(t, s, picker.Pick(lb.Flow{Conn: i}, 0))
			counter(s.Hosts[host].Feed.Live).Add(1)
			served[host]++
		}
		require.InEpsilon(t, 300/float64(hosts), slices.Max(served), 0.2, "%v", served)
		require.InEpsilon(t, 300/float64(hosts), slices.Min(served), 0.2, "%v", served)
	}
}

func TestRelayedPeerGetsItsLastingConnectionsBack(t *testing.T) {
	for idle, want := range map[int32]int{100: 7, 0: 0} {
		s := inACloud(100, 100, 100, 100, 100, 100, 100, 50)
		for _, h := range s.Hosts {
			counter(h.Feed.Idle).Store(min(idle, int32(h.Feed.Reported)))
		}
		require.Equal(t, want, servingHost(t, s, LeastConnections{CountOpen: true}.Build(s).Pick(lb.Flow{}, 0)), "%d are idle", idle)
	}
}
