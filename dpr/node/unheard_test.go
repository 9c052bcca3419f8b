package node

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestTargetsWithoutReports(t *testing.T) {
	networks := []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("10.0.0.0/31")}
	targets := addrPorts("192.0.2.2:1", "192.0.2.3:1", "192.0.2.255:1", "255.255.255.255:1", "192.0.2.4:1", "10.0.0.1:1", "10.0.0.255:1")
	require.Len(t, listUnheard(targets, []reports.Member{{Local: true}}, networks), len(targets))
	require.Empty(t, listUnheard(targets[:1], []reports.Member{{Local: true, Node: targets[0]}}, networks), "a host that lists only itself")
	peer := reports.Member{Node: targets[0], Frontends: ips("192.0.2.3")}
	require.Equal(t, ips("192.0.2.4", "10.0.0.1", "10.0.0.255"), listUnheard(targets, []reports.Member{peer}, networks))
}
