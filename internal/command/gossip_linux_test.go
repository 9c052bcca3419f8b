package command

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// gossipSettings returns the host's configuration with gossip instead of broadcast, with the first host as
// the seed, and with a name server.
func (h *siteHost) gossipSettings(more string) string {
	text := h.settings(more) + "peers: 10.2.0.1\ntransport: gossip\n"
	return text + "dns: {name: www.example.org, ttl: 1s}\n" + keys
}

// With transport: gossip, the routers find each other, and clients find them by name on any host.
func TestGossipAndDNS(t *testing.T) {
	logtest.Expect(t, "configuration not changed")
	t.Parallel()
	s := newSite(t)
	a, b := s.hosts[0], s.hosts[1]
	before := a.kernelState()
	a.run(a.gossipSettings(", weight: 0"))
	b.run(b.gossipSettings(""))
	a.awaitPeers(1)
	b.awaitPeers(1)
	s.awaitServedBy(httpClient(s.client), a.Addr4(), "b")

	both := []netip.Addr{a.Addr4(), b.Addr4(), a.Addr6(), b.Addr6()}
	slices.SortFunc(both, netip.Addr.Compare)
	for _, h := range s.hosts { // a host whose reports are late is not named meanwhile
		require.Eventually(t, func() bool { return slices.Equal(both, s.lookUp(t, h)) }, limit, 10*time.Millisecond, "asked of %s", h.Name())
	}
	m, err := a.metrics()
	require.NoError(t, err)
	require.Positive(t, m[`carom_dns_queries_total{result="answered"}`])

	// The seeds can change while the router runs, but the transport cannot.
	require.NoError(t, os.WriteFile(a.config, []byte(strings.Replace(a.gossipSettings(""), "peers: 10.2.0.1", "peers: 10.2.0.2", 1)), 0o600))
	a.reloadBySignal("success")
	require.NoError(t, os.WriteFile(a.config, []byte(a.settings("")+keys), 0o600))
	a.reloadBySignal("failure")

	b.stop() // takes leave
	require.Eventually(t, func() bool {
		return !slices.Contains(s.lookUp(t, a), b.Addr4())
	}, limit, 10*time.Millisecond, "who has left is named no more")
	a.stop()
	require.Equal(t, before, a.kernelState())
}

// lookUp asks a host's name server like a client, and returns the sorted answer.
func (s *site) lookUp(t *testing.T, h *siteHost) []netip.Addr {
	t.Helper()
	r := &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return s.client.DialContext(ctx, network, netip.AddrPortFrom(h.Addr4(), 53).String())
	}}
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	addrs, err := r.LookupNetIP(ctx, "ip", "www.example.org.")
	require.NoError(t, err)
	for i := range addrs {
		addrs[i] = addrs[i].Unmap()
	}
	slices.SortFunc(addrs, netip.Addr.Compare)
	return addrs
}

// reloadBySignal makes the router reload its configuration, and waits for this result.
func (h *siteHost) reloadBySignal(result string) {
	h.t.Helper()
	count := fmt.Sprintf(`carom_config_reloads_total{result=%q}`, result)
	was, err := h.metrics()
	require.NoError(h.t, err)
	require.NoError(h.t, h.router.Signal(unix.SIGHUP))
	require.Eventually(h.t, func() bool {
		m, err := h.metrics()
		return err == nil && m[count] == was[count]+1
	}, limit, time.Millisecond, result)
}
