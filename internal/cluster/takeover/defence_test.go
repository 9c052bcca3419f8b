package takeover

import (
	"log/slog"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestHostDefendsOnlyTheAddrsThatAreItsAlone(t *testing.T) {
	sole := netip.MustParseAddr("2001:db8::1")
	shared := netip.MustParseAddr("192.0.2.100")
	lost := netip.MustParseAddr("192.0.2.101")
	taken := netip.MustParseAddr("192.0.2.2")
	own := &frontends.Own{Config: frontends.Config{Services: []dpr.Service{{Addrs: addrs{sole, shared, lost}}}}, Lost: addrs{lost}}
	peer := cluster.Peer{
		Member:   &reports.Member{Services: []reports.ServiceReport{{Frontends: addrs{taken, shared}}}},
		Takeover: cluster.Takeover{Phase: cluster.Active, Addrs: addrs{taken}},
	}

	p := new(provider)
	s := New(p, p.move, slog.New(slog.DiscardHandler))
	s.Announce(t.Context(), own, new(cluster.Output), &cluster.Output{Peers: []cluster.Peer{peer}, Defend: true})
	require.NoError(t, s.Release())
	require.Equal(t, addrs{sole}, p.announced)
}
