package network

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOverlaps(t *testing.T) {
	at := netip.MustParseAddrPort("192.0.2.1:80")
	for text, want := range map[string]bool{
		"192.0.2.1:80": true, "[::ffff:192.0.2.1]:80": true, "0.0.0.0:80": true, "[::]:80": true,
		"192.0.2.2:80": false, "192.0.2.1:81": false, "0.0.0.0:81": false,
	} {
		other := netip.MustParseAddrPort(text)
		require.Equal(t, want, Overlaps(at, netip.AddrPort{}, other), text)
		require.Equal(t, want, Overlaps(other, at), text)
	}
}
