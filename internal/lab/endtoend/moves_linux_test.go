package endtoend

import "github.com/carom-dpr/carom/internal/lab/logtest"

// The cards become ports of bridges, which take their addresses, as when virtual machines are set up. Then that is undone.
// Each host is an entry host and a serving host. h2 names its card in interfaces, and relays the replies of its clients.
var movingAddress = situation{
	name: "address-moves", hosts: 2,
	warns: []string{"address-gone", "the interface is gone", logtest.Outage},
	arrange: func(s *site) {
		s.configureAll("services", webRoundRobin)
		s.host(2).config["interfaces"] = "[eth0]"
		s.host(2).config["path"] = "tunnel-and-back"
	},
	play: func(s *site) {
		useAll := func() {
			for _, h := range s.hosts {
				s.dialMany(h, 12, s.hold)
			}
			s.exchangeOnAll()
		}
		useAll()
		for _, h := range s.hosts {
			h.shell("ip link add br0 address " + h.Link(s.t, "eth0").Attrs().HardwareAddr.String() + " type bridge; ip link set eth0 master br0")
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
