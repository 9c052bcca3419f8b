package gateway_test

import (
	"net/netip"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/linux/gateway"
)

func TestDefaults(t *testing.T) {
	lab.Require(t)
	ip := skip.Without(t, "ip")
	for _, row := range []struct{ name, commands, want string }{
		{"none", "", ""},
		{"both families", "route add default via 10.0.0.9; route add default via fe80::9 dev eth0", "10.0.0.9 fe80::9"},
		{"a pod network", "route add default via 10.0.0.9; route add 10.244.0.0/16 via 10.0.0.2", "10.0.0.9"},
		{"only narrow routes", "route add 25.0.0.0/8 via 10.0.0.2; route add 3fff::/20 via fd00::2", ""},
		{"behind other routes", "route add default via 10.0.0.9; route add 25.0.0.0/8 via 10.0.0.2; route add blackhole 192.88.99.0/24", "10.0.0.9"},
		{"several next hops", "route add default nexthop via 10.0.0.8 nexthop via 10.0.0.9; -6 route add default nexthop via fd00::8 nexthop via fd00::9",
			"10.0.0.8 10.0.0.9 fd00::8 fd00::9"},
		{"a better one elsewhere", "route add default via 10.1.0.9; route add default via 10.0.0.9 metric 9", "10.0.0.9 10.1.0.9"},
		{"by source", "route add default via 10.0.0.9; route add default via 10.0.0.8 table 7; rule add from 10.0.0.1 table 7", "10.0.0.8 10.0.0.9"},
		{"a VPN", "route add default via 10.0.0.9; route add 0.0.0.0/1 via 10.1.0.9; route add 128.0.0.0/1 via 10.1.0.9", "10.0.0.9 10.1.0.9"},
		{"a nexthop object", "nexthop add id 1 via 10.0.0.9 dev eth0; route add default nhid 1", "10.0.0.9"},
		{"without a gateway", "route add default dev eth0; -6 route add unreachable default", ""},
	} {
		t.Run(row.name, func(t *testing.T) {
			l := lab.NewForTest(t)
			h, err := l.AddHostWithPorts("h",
				lab.Port{Addrs: []netip.Prefix{netip.MustParsePrefix("10.0.0.1/24"), netip.MustParsePrefix("fd00::1/64")}},
				lab.Port{Addrs: []netip.Prefix{netip.MustParsePrefix("10.1.0.1/24")}})
			require.NoError(t, err)
			require.NoError(t, h.SetSysctl("net.ipv4.nexthop_compat_mode", "0"))
			for command := range strings.FieldsFuncSeq(row.commands, func(r rune) bool { return r == ';' }) {
				_, err := h.Run(exec.Command(ip, strings.Fields(command)...))
				require.NoError(t, err, command)
			}
			eth0, err := h.Netlink().LinkByName("eth0")
			require.NoError(t, err)
			const gone = 99
			sources := []netip.Addr{h.Addr4(), h.Addr6(), netip.MustParseAddr("10.0.0.99")}
			gateways, err := gateway.Defaults(h.Netlink(), sources, []int{eth0.Attrs().Index, gone})
			require.NoError(t, err)
			var addrs []string
			for _, g := range gateways {
				addrs = append(addrs, g.Addr.String())
			}
			require.ElementsMatch(t, strings.Fields(row.want), addrs)
		})
	}
}
