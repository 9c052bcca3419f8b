package subnet

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSubnet(t *testing.T) {
	for _, tt := range []struct {
		a, of  string
		is     bool
		one    string // with the lower half of fd00::1:2:3:4
		covers bool   // 2001:db8:1::5
	}{
		{"2001:db8:1::", "2001:db8:1::", true, "2001:db8:1:0:1:2:3:4", true},
		{"2001:db8:1::5", "2001:db8:1::", false, "2001:db8:1::5", true},
		{"2001:db8:1::6", "2001:db8:1::", false, "2001:db8:1::6", false},
		{"2001:db8:1:1::", "2001:db8:1:1::", true, "2001:db8:1:1:1:2:3:4", false},
		{"2001:db8:1:0:8000::", "2001:db8:1::", false, "2001:db8:1:0:8000::", false},
		{"192.0.2.0", "192.0.2.0", false, "192.0.2.0", false},
		{"::ffff:192.0.2.0", "::ffff:192.0.2.0", false, "::ffff:192.0.2.0", false},
	} {
		a := netip.MustParseAddr(tt.a)
		require.Equal(t, tt.of, Of(a).String(), tt.a)
		require.Equal(t, tt.is, Is(a), tt.a)
		require.Equal(t, tt.one, WithInterfaceID(a, netip.MustParseAddr("fd00::1:2:3:4")).String(), tt.a)
		require.Equal(t, tt.covers, Covers(a, netip.MustParseAddr("2001:db8:1::5")), tt.a)
	}
	require.True(t, Covers(netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("::ffff:192.0.2.1")))
}
