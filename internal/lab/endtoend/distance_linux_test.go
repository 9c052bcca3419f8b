package endtoend

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations the hosts are rented machines, each at a site of its own.
var distanceSituations = []situation{
	{
		// In the zones of one cloud a redirect costs nearly nothing, so idle connections are spread.
		name: "cloud-idle", arrange: func(s *site) { s.rentMachines(allApart(0)) },
	},
	{
		// Routers that starve reply late to probes, but their kernels accept calls at once.
		name: "late-routers", hosts: 2, needsRouters: true, play: keepLatePeerNear,
		arrange: func(s *site) {
			s.rentMachines(allApart(30 * time.Millisecond))
			for _, end := range []string{"sport", "dport"} {
				s.gateway.shell(fmt.Sprintf("ip rule add priority 1 ipproto tcp %s %d lookup main", end, gue.Port))
			}
		},
	},
	{
		name: "sites-room", hosts: 2, play: stayWhileThereIsRoom, services: webAndGame,
		arrange: func(s *site) {
			s.rentMachines(allApart(30 * time.Millisecond))
		},
	},
	{
		name: "sites-nearest", play: drainToNearestPeer,
		arrange: func(s *site) {
			s.rentMachines(func(_, b int) time.Duration {
				if b == 2 { // h3
					return 80 * time.Millisecond
				}
				return 20 * time.Millisecond
			})
		},
	},
	{
		name: "sites-far-trial", warns: []string{logtest.Redispatches}, play: readmitFarPeer,
		arrange: func(s *site) { s.rentMachines(allApart(200 * time.Millisecond)) },
	},
}

// keepLatePeerNear requires that h1 knows the true round trip from the start.
func keepLatePeerNear(s *site) {
	status, _ := s.host(1).carom("status")
	require.Regexp(s.t, ` [0-3]\.\d ms to h2`, status)
}

// stayWhileThereIsRoom opens many connections and UDP flows at h1. None waits, so none is worth a detour until h1 drains.
func stayWhileThereIsRoom(s *site) {
	h1 := s.host(1)
	s.awaitFarPeers(h1)
	s.awaitChoice("game")
	listServers := func(n int) (servers []string) {
		for _, network := range slices.Repeat([]string{"tcp", "udp"}, n) {
			c := s.mustDialBy(network, h1)
			require.NoError(s.t, s.hold(c))
			servers = append(servers, c.server)
		}
		return servers
	}
	// The policy learns of the price a moment after the log.
	await(s.t, "h1 keeps its clients", func() (string, bool) {
		servers := listServers(15)
		return fmt.Sprint(servers), !slices.Contains(servers, "h2")
	})
	if s.control {
		return
	}
	h1.drain()
	await(s.t, "h2 serves them", func() (string, bool) {
		servers := listServers(1)
		return fmt.Sprint(servers), !slices.Contains(servers, "h1")
	})
}

// drainToNearestPeer drains h1, and then its nearer peer, too.
func drainToNearestPeer(s *site) {
	h1 := s.host(1)
	awaitServer := func(name string) {
		await(s.t, name+" serves all clients", func() (string, bool) {
			served := s.countServers(h1, 20)
			return fmt.Sprint(served), served[name] == 20
		})
	}
	s.awaitFarPeers(h1)
	awaitServer("h1")
	if s.control {
		return
	}
	h1.drain()
	awaitServer("h2")
	s.host(2).drain()
	awaitServer("h3")
}

// readmitFarPeer lets the firewall of h2 drop new clients until h1 has ejected it. A trial must then wait long enough for
// the reply of h2.
func readmitFarPeer(s *site) {
	if s.control {
		holdConnections(s)
		return
	}
	h1, h2 := s.host(1), s.host(2)
	s.awaitFarPeers(h1)
	h1.drain()
	h2.shell("nft 'table ip closed { chain in { type filter hook input priority 0; ip saddr 203.0.113.0/24 tcp flags syn drop; }; }'")
	stop := s.keepDialling(h1)
	h1.awaitEjection("h2", eligibility.NoHandshake)
	stop() // or a retransmitted SYN would reach h2, without a trial
	h2.shell("nft delete table ip closed")
	await(s.t, "h2 serves its share again", func() (string, bool) {
		served := s.countServers(h1, 20)
		return fmt.Sprint(served), served["h2"] >= 5 && served[""] == 0
	})
}

// awaitFarPeers waits until a host's router, if there is one, knows that all its peers are far.
func (s *site) awaitFarPeers(h *host) {
	for _, peer := range s.hosts {
		if peer != h && !s.control {
			h.awaitLog("event=peer-far peer=" + peer.Name())
		}
	}
}

// rentMachines gives each host a subnet of its own, behind a source filter.
func (s *site) rentMachines(roundTrip func(a, b int) time.Duration) {
	var sites []lab.Site
	for _, h := range s.hosts {
		sites = append(sites, lab.Site{Hosts: []*lab.Host{h.Host}, FiltersSources: true})
	}
	s.moveToSites(sites, roundTrip)
}

// moveToSites is lab.Lab.MoveToSites, and gives the routers the new addresses.
func (s *site) moveToSites(sites []lab.Site, roundTrip func(a, b int) time.Duration) {
	require.NoError(s.t, s.lab.MoveToSites(s.gateway.Host, sites, roundTrip))
	var peers []string
	for _, h := range s.hosts {
		h.frontend = h.Addr4()
		h.config["addr"] = h.Addr4().String()
		peers = append(peers, h.config["addr"])
	}
	s.configureAll("peers", "["+strings.Join(peers, ", ")+"]")
}

// allApart gives all pairs of sites the same round-trip time.
func allApart(roundTrip time.Duration) func(a, b int) time.Duration {
	return func(int, int) time.Duration { return roundTrip }
}
