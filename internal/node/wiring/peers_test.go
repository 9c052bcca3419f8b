package wiring

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// A peer that is dead, or gone, counts once.
func TestNewlyGonePeers(t *testing.T) {
	a, dead := Applied{Peers: map[string]reports.Member{"gone": {}, "dead": {}, "well": {}}}, map[string]bool{"dead": true}
	require.Equal(t, map[string]bool{"gone": true, "dead": true}, a.listNewlyGone(map[string]reports.Member{"dead": {}, "well": {}}, dead))
	a.Dead = dead
	require.Empty(t, a.listNewlyGone(a.Peers, dead))
}

func TestOrphansAreAddressesThatNoHostHas(t *testing.T) {
	at := func(hosts ...byte) (list []netip.Addr) {
		for _, h := range hosts {
			list = append(list, netip.AddrFrom4([4]byte{192, 0, 2, h}))
		}
		return list
	}
	a := Applied{Peers: map[string]reports.Member{"b": {Frontends: at(1, 2, 3, 4)}, "c": {}}}
	next := map[string]reports.Member{"b": {Frontends: at(2)}, "c": {Frontends: at(3)}}
	owners, orphans := a.listOwnersAndOrphans(at(1), next, next)
	require.Equal(t, []string{"b"}, owners)
	require.Equal(t, at(4), orphans)
}
