package field

import (
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

// In these situations the hosts are rented machines, each at a site of its own.
var distanceSituations = []situation{
	{
		// In the zones of one cloud a redirect costs nearly nothing, so idle connections are spread as on a LAN.
		name: "cloud-idle", arrange: func(s *site) { s.rentMachines(allApart(0)) },
	},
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
