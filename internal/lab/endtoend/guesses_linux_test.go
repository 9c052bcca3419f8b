package endtoend

import (
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations a router makes a guess. Whether that is right or wrong, it may only stop redirects.
var guessSituations = []situation{
	{name: "fast-host-looks-broken", warns: []string{"server-ejected"}, hosts: 2, manual: true, arrange: keepUnlessBusy, play: keepOwnClients},
	{name: "server-full", warns: []string{"server-ejected"}, manual: true, arrange: keepUnlessBusy, play: fillPools},
	{
		name: "guess-moves-no-client", warns: []string{"server-ejected"}, hosts: 2, noNAT: true, manual: true,
		arrange: func(s *site) {
			failAtSecondHost(s)
			s.addClients()
			s.configureAll("services", "[{name: web, port: 80, policy: rr, persistence: 5m}]")
		},
		play: keepBoundClients,
	},
	{name: "guess-ends-no-failover", warns: []string{logtest.Redispatches, logtest.ServerDown}, manual: true, arrange: failAtSecondHost, play: failOverToStalledPeers},
	{name: "lossy-host", warns: []string{logtest.Redispatches}, play: avoidLossyHost},
}

// keepUnlessBusy leaves it to the play to start the servers, and keeps the default policy.
func keepUnlessBusy(s *site) {
	for _, h := range s.hosts {
		h.listen = ""
	}
}

// keepOwnClients lets h2 serve at once, and always with the same reply, which is longer than that of the slow h1. That
// looks like an error. Yet h2 must keep its own clients, or they would all wait at h1.
func keepOwnClients(s *site) {
	h1, h2 := s.host(1), s.host(2)
	s.serveSlowly(func(c net.Conn) { _, _ = io.WriteString(c, greeting("h2", fmt.Sprintf("%100s", "fast"))) }).Store(true)
	s.startRouters()
	if !s.control {
		defer s.keepDialling(h1)()
		h1.awaitEjection("h2", eligibility.TooQuick)
		require.Empty(s.t, h2.readStatus().listExcluded(eligibility.TooQuick), "a host does not suspect itself")
	}
	for range 10 {
		require.Equal(s.t, "h2", s.dialForName(h2, clientTimeout))
	}
}

// fillPools opens connections that never end, as the pools of a database's clients do. h3 has room for only a few, and
// then replies with an error. So it has the fewest connections.
func fillPools(s *site) {
	const room = 5
	h1, h3 := s.host(1), s.host(3)
	var accepted atomic.Int32
	for _, h := range s.hosts {
		h.serveWith(func(c net.Conn) {
			if h == h3 && accepted.Add(1) > room {
				_, _ = io.WriteString(c, "full now\n")
				return
			}
			_, _ = io.WriteString(c, greeting(h.Name(), c.RemoteAddr().String()))
			_, _ = io.Copy(io.Discard, c)
		})
	}
	s.startRouters()
	// grow adds connections, and returns how many were turned away.
	grow := func(n int) (refused int) {
		for range n {
			c, err := s.client.DialContext(s.t.Context(), "tcp", net.JoinHostPort(h1.frontend.String(), "80"))
			require.NoError(s.t, err)
			s.t.Cleanup(func() { c.Close() })
			first := make([]byte, 1)
			_, err = io.ReadFull(c, first)
			require.NoError(s.t, err)
			if first[0] != 'h' {
				refused++
			}
			time.Sleep(10 * time.Millisecond)
		}
		return refused
	}
	if s.control {
		require.Zero(s.t, grow(30))
		return
	}
	await(s.t, "h3 has been ejected for a while", func() (string, bool) {
		grow(10)
		return "", strings.Contains(h3.router.Output(), "event=server-ejected")
	})
	await(s.t, "h1 ejects h3", func() (string, bool) {
		grow(10) // a guess ends soon after the last client that it is based on
		status := h1.readStatus()
		return fmt.Sprint(status.Exclusions), slices.Contains(status.listExcluded(eligibility.TooQuick), "h3")
	})
	await(s.t, "only a trial fails", func() (string, bool) { return "", grow(100) <= 1 })
}

// keepBoundClients lets the server of h2 close the connections of one client, until it is ejected. The other clients
// that are bound to h2 keep their sessions.
func keepBoundClients(s *site) {
	h1 := s.host(1)
	var culprit atomic.Value // the address of that client
	s.serveSlowly(func(c net.Conn) {
		if from := c.RemoteAddr().(*net.TCPAddr); from.IP.String() != culprit.Load() {
			time.Sleep(serviceTime)
			_, _ = io.WriteString(c, greeting("h2", from.String()))
		}
	}).Store(true)
	s.startRouters()
	s.awaitChoice("web")
	listServers := func(clients ...int) (servers []string) {
		for _, client := range clients {
			servers = append(servers, s.dialAs(client, kind{"tcp", h1.Addr4()}, 80).server)
		}
		return servers
	}
	if s.control {
		require.Equal(s.t, []string{"h1", "h1"}, listServers(0, 1))
		return
	}
	var atH2 []int
	for client := 0; len(atH2) < 3 || client < 6; client++ { // h1 needs some connections to compare with
		if listServers(client)[0] == "h2" {
			atH2 = append(atH2, client)
		}
	}
	address := fmt.Sprint("192.168.1.", 100+atH2[0])
	culprit.Store(address)
	s.client.shell("ip route replace default via 192.168.1.1 src " + address)
	defer s.keepDialling(h1)()
	h1.awaitEjection("h2", eligibility.NoReplies)
	require.Equal(s.t, []string{"h2", "h2"}, listServers(atH2[1], atH2[2]))
}

// failOverToStalledPeers loses the replies of all peers until h1 takes its paths for stalled. That is cured, but no trial
// shows it before the server of h1 stops.
func failOverToStalledPeers(s *site) {
	h1 := s.host(1)
	var listeners []net.Listener
	for _, h := range s.hosts {
		listeners = append(listeners, h.startServer(h.Name(), ":80"))
	}
	require.NoError(s.t, h1.SetSysctl("net.ipv4.ip_default_ttl", "128"))
	s.startRouters()
	if !s.control {
		s.gateway.shell("nft 'table ip lose { chain forward { type filter hook forward priority 0; tcp sport 80 ip ttl < 100 drop; }; }'")
		stop := s.keepDialling(h1)
		h1.awaitEjection("h2", eligibility.NoCompletion)
		h1.awaitEjection("h3", eligibility.NoCompletion)
		stop()
		s.gateway.shell("nft delete table ip lose")
	}
	require.NoError(s.t, lab.CloseListener(listeners[0]))
	failures := s.countServers(h1, 1)[""] // before any check has noticed
	if !s.control {
		h1.awaitLine("status", "h1 gets no new connections", "unhealthy")
	}
	failures += s.countServers(h1, 19)[""]
	if s.control {
		require.Equal(s.t, 20, failures)
	} else {
		require.Zero(s.t, failures)
	}
}

// avoidLossyHost drops a third of the packets for h2. The clients of h1 must not feel that.
func avoidLossyHost(s *site) {
	h1 := s.host(1)
	require.NoError(s.t, s.lab.SetLosses(lab.Loss{To: []*lab.Host{s.host(2).Host}, OneIn: 3}))
	if !s.control {
		h1.awaitEjection("h2", eligibility.PathLossy)
	}
	served := s.countServers(h1, 30)
	require.Equal(s.t, 30, served["h1"]+served["h3"], served)
	require.NoError(s.t, s.lab.SetLosses())
	if s.control {
		return
	}
	require.Positive(s.t, served["h3"])
	await(s.t, "h2 serves clients of h1 again", func() (string, bool) { return "", s.countServers(h1, 6)["h2"] > 0 })
}
