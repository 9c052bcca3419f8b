package subnet_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/packet/subnet"
)

func parseNetworks(texts ...string) (list []netip.Prefix) {
	for _, text := range texts {
		list = append(list, netip.MustParsePrefix(text))
	}
	return list
}

func TestSetAgreesWithItsList(t *testing.T) {
	list := parseNetworks("10.0.0.70/26", "10.0.0.64/30", "10.0.0.80/32", "10.0.0.9/32", "10.0.0.9/32", "10.0.0.200/29", "2001:db8::8/125")
	for n := range len(list) + 1 {
		set := subnet.NewSet(list[:n])
		for i := range 256 {
			for _, p := range parseNetworks(fmt.Sprintf("10.0.0.%d/28", i), fmt.Sprintf("2001:db8::%x/124", i)) {
				hasAddr := func(listed netip.Prefix) bool { return listed.Contains(p.Addr()) }
				require.Equal(t, slices.ContainsFunc(list[:n], hasAddr), set.Contains(p.Addr()), p)
				require.Equal(t, slices.ContainsFunc(list[:n], p.Overlaps), set.Overlaps(p), p)
			}
		}
	}
}

func TestSummarizeMergesOnlyNeighbours(t *testing.T) {
	list := parseNetworks("192.0.2.7/32", "2001:db8::1/128")
	for i := range 60 {
		list = append(list, parseNetworks(fmt.Sprintf("10.244.2.%d/32", 64+i), fmt.Sprintf("fd00::%x/128", i))...)
	}
	require.ElementsMatch(t, list, subnet.Summarize(list, len(list), subnet.Set{}))
	want := parseNetworks("10.244.2.64/26", "192.0.2.7/32", "2001:db8::1/128", "fd00::/122")
	require.Equal(t, want, subnet.Summarize(list, 4, subnet.Set{}))
	require.Equal(t, want[:3], subnet.Summarize(list, 3, subnet.Set{}))
}

// Two further addresses of a host must not come to stand for the clients on its LAN.
func TestSummarizeSparesNetworks(t *testing.T) {
	lan := subnet.NewSet(parseNetworks("10.0.0.0/24"))
	list := parseNetworks("10.0.0.21/32", "10.0.0.200/32", "172.17.0.0/16", "172.17.0.1/32", "172.18.0.0/16")
	require.Equal(t, parseNetworks("10.0.0.21/32", "10.0.0.200/32", "172.17.0.0/16", "172.18.0.0/16"), subnet.Summarize(list, 4, lan))
	require.Equal(t, list[:2], subnet.Summarize(list, 2, lan))
}
