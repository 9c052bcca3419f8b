package frontends

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/packet/subnet"
)

func TestCounterpartOf(t *testing.T) {
	parseAddrs := func(text string) (list []netip.Addr) {
		for word := range strings.FieldsSeq(text) {
			list = append(list, netip.MustParseAddr(word))
		}
		return list
	}
	from := parseAddrs("192.0.2.1 2001:db8::1 10.0.0.1 2001:db8:1::")
	for _, row := range []struct{ name, of, to, want string }{
		{"by position, not by value", "10.0.0.1", "192.0.2.2 10.0.0.2", "10.0.0.2"},
		{"each family counts by itself", "2001:db8::1", "2001:db8::2 192.0.2.2", "2001:db8::2"},
		{"too few", "10.0.0.1", "192.0.2.2 2001:db8::2", ""},
		{"an address that the host lacks", "192.0.2.1", "0.0.0.0 10.0.0.2", ""},
		{"and keeps its place", "10.0.0.1", "0.0.0.0 10.0.0.2", "10.0.0.2"},
		{"two prefixes", "2001:db8:1::", "2001:db8::2 2001:db8:2::", "2001:db8:2::"},
		{"a prefix and an address", "2001:db8:1::", "2001:db8::2 2001:db8::3", ""},
		{"no frontend", "192.0.2.9", "192.0.2.2", ""},
	} {
		got, ok := subnet.Counterpart(netip.MustParseAddr(row.of), from, parseAddrs(row.to))
		require.Equal(t, row.want != "", ok, row.name)
		if ok {
			require.Equal(t, row.want, got.String(), row.name)
		}
	}
}
