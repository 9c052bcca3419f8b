package reports

import (
	"bytes"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The second host has the ID of the first, as a copy of a cluster would.
func TestClustersDoNotMix(t *testing.T) {
	otherSecret, err := NewKeyring(twin)
	require.NoError(t, err)
	for name, tt := range map[string]struct {
		ours, theirs *Keyring
		theirName    string
		want         error
	}{
		"another name":   {keyring(t, 1), keyring(t, 1), "green", ErrCluster},
		"no name":        {keyring(t, 1), keyring(t, 1), "", ErrCluster},
		"another key":    {keyring(t, 1), keyring(t, 2), "blue", ErrKey},
		"another secret": {keyring(t, 1), otherSecret, "blue", ErrTag},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork()
				var log bytes.Buffer
				a := startHost(t, n, 1, func(c *BroadcasterConfig) {
					c.Keys, c.Logger = tt.ours, slog.New(slog.NewTextHandler(&log, nil))
					require.NoError(t, c.Table.SetSelf(Self{Cluster: "blue", ID: "h1", Node: node(1)}))
				})
				defer a.stop()
				b := startHost(t, n, 2, func(c *BroadcasterConfig) { // it does not send from its node address
					c.Keys = tt.theirs
					require.NoError(t, c.Table.SetSelf(Self{Cluster: tt.theirName, ID: "h1", Node: node(7)}))
				})
				defer b.stop()
				advance(3 * time.Minute)
				stats := a.broadcaster.Stats()
				require.Positive(t, stats.Foreign)
				require.Equal(t, stats.Received, stats.Own+stats.Foreign)
				require.Regexp(t, `^.*INFO.*host-foreign from=203.0.113.7 .*\n$`, log.String())
				require.ErrorIs(t, a.table.IgnoredHosts(time.Now())[0].Reason, tt.want)

				log.Reset()
				require.NoError(t, a.broadcaster.SetTargets([]netip.AddrPort{netip.AddrPortFrom(node(7).Addr(), DefaultPort)}))
				advance(3 * time.Minute)
				require.Equal(t, stats.Foreign, a.broadcaster.Stats().Foreign, "a listed peer is not foreign")
				require.Regexp(t, `^.*WARN.*report-refused.*`+tt.want.Error()+`.*\n$`, log.String())
				require.Empty(t, a.table.IgnoredHosts(time.Now()))
				require.Equal(t, "h1:up", a.states())
				require.Equal(t, "h1:up", b.states())
			})
		})
	}
}

func TestIgnoredHostsAreBounded(t *testing.T) {
	var log bytes.Buffer
	b, logger := NewTable(TableConfig{}), slog.New(slog.NewTextHandler(&log, nil))
	for second := range time.Duration(100) {
		for i := range 3 * maxIgnored {
			b.RecordIgnored(node(i).Addr(), ErrKey, at(second*time.Second), logger)
		}
	}
	require.Len(t, b.IgnoredHosts(at(100*time.Second)), maxIgnored)
	require.Equal(t, maxIgnored, strings.Count(log.String(), "\n"))
	require.NoError(t, b.Receive(reportOf("h0", 1, 1, 0, 0), at(100*time.Second)))
	require.Equal(t, node(1).Addr(), b.IgnoredHosts(at(100 * time.Second))[0].Addr, "the first has joined")
	require.Empty(t, b.IgnoredHosts(at(time.Hour)))
}
