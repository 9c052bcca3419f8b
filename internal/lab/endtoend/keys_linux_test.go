package endtoend

import (
	"fmt"
	"net/netip"
	"strings"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// These situations are about the cluster's keys.
var keySituations = []situation{
	{
		// h3 has the other datapath than h1 and h2. All packets take the tunnel in both directions, so each needs a cookie.
		name: "key-change",
		arrange: func(s *site) {
			s.configureAll("services", `[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, "2001:db8:1::@"]}]`)
			s.configureAll("path", "tunnel-and-back")
			s.configureAll("keys", listKeys(1))
			s.host(3).useDatapath(otherDatapath[s.datapath])
		},
		play: changeKey,
	},
}

// listKeys returns the value of the setting keys.
func listKeys(ids ...int) string {
	var keys []string
	for _, id := range ids {
		keys = append(keys, fmt.Sprintf("{id: %d, secret: abcdef%026d}", id, id))
	}
	return "[" + strings.Join(keys, ", ") + "]"
}

// changeKey changes the key in the three documented steps, one host at a time. In the middle there are as many keys
// as there can be, and the one that the other hosts send with is the last. h1 and h3 only ever reload. The router of
// h2 is stopped while they do, and starts with the next keys.
func changeKey(s *site) {
	s.holdBetweenAllHosts()
	if s.control {
		return
	}
	for _, keys := range []string{listKeys(1, 3, 4, 2), listKeys(2, 3, 4, 1), listKeys(2)} {
		s.host(2).stopRouter(unix.SIGTERM)
		s.configureAll("keys", keys)
		for _, h := range []*host{s.host(1), s.host(3)} {
			h.reload()
			for _, c := range s.held {
				if s.datapath == bpf || c.entry != "h2" && c.server != "h2" { // in user space, those of h2 pause
					require.NoError(s.t, c.exchange(), "%s has got the keys %s", h.Name(), keys)
				}
			}
		}
		s.startRouters()
		s.exchangeOnAll()
	}
	s.holdBetweenAllHosts()
	for _, h := range s.hosts {
		require.NotRegexp(s.t, `"(bad-cookie|bad-tag|unknown-key)".*\} [1-9]`, h.scrape(), h.Name())
	}
}

// holdBetweenAllHosts holds new connections until each host has redirected one of each family to each peer.
func (s *site) holdBetweenAllHosts() {
	for _, h := range s.hosts {
		frontends := []netip.Addr{h.Addr4()}
		if skip.HasLinux(6, 3) { // before, BPF cannot decapsulate IPv6 from a tunnel over IPv4
			frontends = append(frontends, h.Addr6())
		}
		for _, h.frontend = range frontends {
			s.holdUntilServedBy(h, "h1", "h2", "h3")
		}
	}
}
