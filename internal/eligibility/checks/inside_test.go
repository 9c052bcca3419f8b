package checks

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestNetworkOfSeveralHostsIsBehindNone(t *testing.T) {
	private := netip.MustParsePrefix("10.0.0.0/24")
	address := netip.MustParsePrefix("10.0.0.2/32")
	pods := netip.MustParsePrefix("10.244.2.0/24")
	f := Facts{Members: map[string]reports.Member{
		"h1": {Local: true, Inside: []netip.Prefix{private}},
		"h2": {Inside: []netip.Prefix{private, address, pods}},
	}}
	require.Equal(t, map[string][]netip.Prefix{"h2": {address, pods}}, f.findInsiders())
}
