package node

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/loadinfo"
)

func TestEachChangeOfStandingIsLoggedOnce(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		quiet := silentPeriods*n.cfg.Period + 1
		for i, step := range []struct {
			member loadinfo.Member
			dead   bool
			want   string
		}{
			{member: loadinfo.Member{Age: quiet}, dead: true},
			{member: loadinfo.Member{State: loadinfo.Down}},
			{member: loadinfo.Member{State: loadinfo.Stale}},
			{want: "INFO.*host-joined"},
			{member: loadinfo.Member{State: loadinfo.Stale, Age: quiet - 1}},
			{member: loadinfo.Member{Age: quiet}, want: "WARN.*host-silent"},
			{member: loadinfo.Member{Age: quiet, Reported: loadinfo.Draining}},
			{dead: true, want: "WARN.*host-dead"},
			{want: "INFO.*host-back"},
			{member: loadinfo.Member{Age: quiet}, want: "WARN.*host-silent"},
			{want: "INFO.*host-back"},
			{dead: true, want: "WARN.*host-dead"},
			{want: "INFO.*host-back"},
			{member: loadinfo.Member{Age: quiet, Reported: loadinfo.Draining}, want: "INFO.*host-left"},
			{member: loadinfo.Member{Age: quiet}},
			{want: "INFO.*host-joined"},
		} {
			step.member.ID = "b"
			n.signs.reportedMissing("b", step.dead)
			for range 2 {
				n.notices.update([]loadinfo.Member{{ID: "a", Local: true}, step.member}, time.Now())
			}
			if step.want != "" {
				step.want = ".*" + step.want + ` hosts=\[b\].*\n`
			}
			require.Regexp(t, "^"+step.want+"$", s.logged(), "step %d", i)
		}
	})
}

func TestTargetsWithoutReports(t *testing.T) {
	networks := []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("10.0.0.0/31")}
	targets := addrPorts("192.0.2.2:1", "192.0.2.3:1", "192.0.2.255:1", "255.255.255.255:1", "192.0.2.4:1", "10.0.0.1:1", "10.0.0.255:1")
	require.Len(t, unheardOf(targets, []loadinfo.Member{{Local: true}}, networks), len(targets))
	require.False(t, isBroadcast(ips("ffff:ffff::1")[0], networks))
	peer := loadinfo.Member{Node: targets[0], Dialled: ips("192.0.2.3")}
	require.Equal(t, ips("192.0.2.4", "10.0.0.1", "10.0.0.255"), unheardOf(targets, []loadinfo.Member{peer}, networks))
}

func TestNetworksOfThisHost(t *testing.T) {
	require.Contains(t, interfacePrefixes(), netip.MustParsePrefix("127.0.0.1/8"))
}
