package network

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNetworksOfThisHost(t *testing.T) {
	require.Contains(t, Prefixes(), netip.MustParsePrefix("127.0.0.1/8"))
}

func TestIPv6HasNoBroadcast(t *testing.T) {
	networks := []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("10.0.0.0/31")}
	require.False(t, IsBroadcast(netip.MustParseAddr("ffff:ffff::1"), networks))
}
