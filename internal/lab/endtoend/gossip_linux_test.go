package endtoend

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// With transport: gossip, the routers find each other.
func TestGossip(t *testing.T) {
	logtest.Expect(t, "configuration not changed")
	s, a, b := newPair(t)
	before := a.describeLinksAndRules()
	s.configureAll("transport", "gossip")
	s.configureAll("peers", "10.2.0.1")
	s.configureAll("pin", `""`)
	a.config["services"] = a.fillIn("[{name: web, port: 80, weight: 0, " + lanAddrs + "}]")
	s.launchRouters()
	a.awaitPeers(1)
	b.awaitPeers(1)
	s.dialUntilServedBy(a, "b").Close()

	// The seeds can change while the router runs, but the transport cannot.
	a.config["services"] = a.fillIn(webOnLAN)
	a.config["peers"] = "10.2.0.2"
	a.reloadBySignal("success")
	for _, key := range []string{"transport", "peers"} {
		delete(a.config, key)
	}
	a.reloadBySignal("failure")

	b.stopRouter(unix.SIGTERM)
	a.stopRouter(unix.SIGTERM)
	require.Equal(t, before, a.describeLinksAndRules())
}

// describeLinksAndRules returns what a router must undo when it stops.
func (h *host) describeLinksAndRules() string {
	h.t.Helper()
	var all strings.Builder
	links, err := h.Netlink().LinkList()
	require.NoError(h.t, err)
	for _, l := range links {
		fmt.Fprintln(&all, l.Attrs().Name)
	}
	return all.String() + h.shell("ip -4 rule; ip -6 rule")
}
