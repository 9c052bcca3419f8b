package endtoend

import (
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations a host cannot serve some clients of a peer, since its replies would not reach them.
var insideSituations = []situation{
	{
		name: "host-dials-from-other-address", services: webRoundRobin,
		play: func(s *site) {
			s.host(2).shell("ip addr add 198.51.100.77/24 dev eth0; ip route add 198.51.100.1 dev eth0 src 198.51.100.77")
			dialFromInside(s, s.host(2).machine)
		},
	},
	{
		name: "container-dials-peer", services: webRoundRobin,
		arrange: func(s *site) {
			s.host(2).shell("echo 1 >/proc/sys/net/ipv4/ip_forward")
			s.shellOnAll("[ @ = 2 ] || ip route add 10.244.2.0/24 via 198.51.100.2")
		},
		play: func(s *site) {
			container := addMachine(s.t, s.lab, "container")
			s.host(2).shell("ip link add pod1 address ee:ee:ee:ee:ee:ee up type veth peer name eth0 netns " + container.Namespace() + `
				ip route add 10.244.2.2 dev pod1`)
			container.shell(`ip link set eth0 up; ip address add 10.244.2.2 dev eth0
				ip neighbour add 169.254.1.1 dev eth0 lladdr ee:ee:ee:ee:ee:ee; ip route add default via 169.254.1.1 dev eth0 onlink`)
			dialFromInside(s, container)
		},
	},
	{
		// A filter on the way drops the replies of h2, also the relayed ones. h1 has no clients of its own to compare with.
		name: "replies-lost-entry-serves-nobody", warns: []string{logtest.Redispatches, "server-ejected"}, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(1).config["weight"] = "0"
			s.shellOnAll("[ @ = 2 ] || echo 128 >/proc/sys/net/ipv4/ip_default_ttl")
		},
		play: func(s *site) {
			h1 := s.host(1)
			if !s.control {
				s.awaitRedirect(h1)
				s.gateway.shell("nft 'table ip lose { chain forward { type filter hook forward priority 0; tcp sport 80 ip ttl < 100 drop; }; }'")
				stop := s.keepDialling(h1)
				h1.awaitEjection("h2", eligibility.NoCompletion)
				stop()
			}
			served := s.countServers(h1, 20)
			require.LessOrEqual(s.t, served[""], 1, "only a trial fails")
			require.True(s.t, s.control || served["h1"] == 0, served)
		},
	},
}

// dialFromInside lets a machine dial h1. It is h2, or behind h2, and has appeared while the routers ran.
func dialFromInside(s *site, inside machine) {
	h1, outside := s.host(1), s.client
	s.awaitChoice("web")
	time.Sleep(2 * time.Second) // Nothing shows when h1 has h2's report of its new addresses.
	s.client = inside
	served := s.countServers(h1, 18)
	require.Equal(s.t, 18, served["h1"]+served["h3"], served)
	s.client = outside
	if !s.control {
		require.Positive(s.t, served["h3"], "the client is still balanced")
		require.Positive(s.t, s.countServers(h1, 18)["h2"], "h2 still serves other clients")
		require.Empty(s.t, h1.readStatus().Exclusions)
	}
}
