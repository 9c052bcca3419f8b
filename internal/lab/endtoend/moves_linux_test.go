package endtoend

import (
	"strings"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// The cards become ports of bridges, which take their addresses, as when virtual machines are set up. Then that is undone.
// Each host is an entry host and a serving host. h2 names its card in interfaces, and relays the replies of its clients.
var movingAddress = situation{
	name: "address-moves", hosts: 2, services: webRoundRobin,
	warns: []string{"address-gone", "the interface is gone", logtest.Outage},
	arrange: func(s *site) {
		s.host(2).config["interfaces"] = "[eth0]"
		s.host(2).config["path"] = "tunnel-and-back"
	},
	play: func(s *site) {
		useAll := func() {
			s.holdAtEach(12)
			s.exchangeOnAll()
		}
		useAll()
		for _, h := range s.hosts {
			h.shell("ip link add br0 address " + h.MAC(s.t).String() + " type bridge; ip link set eth0 master br0")
			h.moveAddress("br0")
		}
		useAll()
		for _, h := range s.hosts {
			h.shell("ip link del br0")
			h.moveAddress("eth0")
		}
		useAll()
	},
}

// The address of h1 leaves a bridge for its card, and then the card for a macvlan. Each time, the clients' segments are
// there before the router has followed.
var lateFollower = situation{
	name: "address-outruns-router", hosts: 2, services: webRoundRobin,
	warns: []string{"address-gone", "the interface is gone", logtest.Outage},
	arrange: func(s *site) {
		useBridges(s)
		s.configureAll("path", "tunnel") // so that the kernel carries no connection for user space
		s.host(1).shell("echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore")
	},
	play: func(s *site) {
		h1 := s.host(1)
		s.dialMany(h1, 12, s.hold)
		h1.shell("ip link del br0")
		await(s.t, "the replies are held", func() (string, bool) {
			rules := h1.shell("nft list ruleset")
			_, hold, _ := strings.Cut(rules, "carom_replies")
			return rules, s.control || strings.Contains(hold, "saddr "+h1.Addr4().String())
		})
		outrunRouter(s, "eth0")
		h1.shell("ip link add mv0 link eth0 type macvlan")
		outrunRouter(s, "mv0")
	},
}

// A bridge for routed guests borrows the host's address: on h2 before its router starts, and on h1 while it runs.
var sharedAddress = situation{
	name: "shared-address", hosts: 2, services: webRoundRobin,
	arrange: func(s *site) {
		s.host(2).lendAddress()
	},
	play: func(s *site) {
		s.dialMany(s.host(1), 12, s.hold)
		s.host(1).lendAddress()
		s.dialMany(s.host(2), 12, s.hold)
		s.dialMany(s.host(1), 12, s.hold)
	},
}

func (h *host) lendAddress() {
	h.shell("ip link add vmbr0 up type bridge; ip address add " + h.Addr4().String() + "/32 dev vmbr0")
}

// outrunRouter moves the address of h1 while its router is stopped. The router goes on once the kernel has tried to reset
// a connection.
func outrunRouter(s *site, to string) {
	h1 := s.host(1)
	countResets := func() string { return h1.shell("nstat -asz TcpOutRsts") }
	h1.signalRouter(unix.SIGSTOP)
	h1.moveAddress(to)
	s.gateway.shell("ip neigh flush all")
	s.host(2).shell("ip neigh flush all")
	before := countResets()
	awaitExchanges := startInParallel(len(s.held), func(i int) error { return s.held[i].exchange() })
	await(s.t, "the kernel sends a reset", func() (string, bool) { return before, s.control || countResets() != before })
	h1.signalRouter(unix.SIGCONT)
	require.NoError(s.t, awaitExchanges())
	s.awaitRedirect(h1)
}
