package node

import (
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestRelayedReportIsNotLoggedAsSilence(t *testing.T) {
	log := peerLog{period: reports.DefaultPeriod}
	for delay, want := range map[time.Duration]loggedState{0: stateSilent, time.Second: stateUp} {
		member := &reports.Member{State: reports.Up, Age: 2 * time.Second, Delay: delay}
		require.Equal(t, want, log.loggedStateOf(&cluster.Peer{Member: member, Reporting: true}))
	}
}

func TestLimitsAreLoggedOnce(t *testing.T) {
	var text strings.Builder
	log := peerLog{logger: slog.New(slog.NewTextHandler(&text, nil))}
	full := &cluster.Output{Peers: make([]cluster.Peer, maxPeers)}
	for i := range cluster.MaxTakeovers {
		full.Peers[i] = cluster.Peer{Member: new(reports.Member), Takeover: cluster.Takeover{Phase: cluster.Active}}
	}
	almost := &cluster.Output{Peers: full.Peers[1:]}
	log.logLimits(new(cluster.Output), almost)
	log.logLimits(full, full)
	require.Empty(t, text.String())
	log.logLimits(almost, full)
	require.Regexp(t, `(?s)remembers no further hosts.*limit=3072.*takes over no further hosts.*limit=8`, text.String())
}

func TestTargetsWithoutReports(t *testing.T) {
	networks := []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("10.0.0.0/31")}
	targets := addrPorts("192.0.2.2:1", "192.0.2.3:1", "192.0.2.255:1", "255.255.255.255:1", "192.0.2.4:1", "10.0.0.1:1", "10.0.0.255:1")
	require.Len(t, listUnheard(targets, []reports.Member{{Local: true}}, networks), len(targets))
	require.Empty(t, listUnheard(targets[:1], []reports.Member{{Local: true, Node: targets[0]}}, networks), "a host that lists only itself")
	peer := reports.Member{Node: targets[0], Frontends: ips("192.0.2.3")}
	require.Equal(t, ips("192.0.2.4", "10.0.0.1", "10.0.0.255"), listUnheard(targets, []reports.Member{peer}, networks))
}
