package endtoend

import (
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// These situations are about what routers keep on a host, and what they leave alone.
var stateSituations = []situation{
	{name: "counts", hosts: 2, play: countAcrossRestarts},
	{name: "counts-of-containers", hosts: 2, arrange: (*site).useContainers, play: countAcrossRestarts},
	{
		// Many programs publish the host's first address outside 127/8, and network managers undo what they
		// do not know. So a router changes nothing but its own interface.
		name: "first-address", hosts: 2, manual: true,
		services: `[{name: web, port: 80, addrs: [198.51.100.@, "2001:db8:1::@"]}]`,
		play: func(s *site) {
			before := s.describeNetworks()
			s.startRouters()
			holdConnections(s)
			dialByIPv6(s)
			holdConnections(s)
			require.Equal(s.t, before, s.describeNetworks())
		},
	},
	{
		name: "clean-stop", hosts: 2, only: userspace, manual: true,
		arrange: func(s *site) { s.configureAll("timeouts", "{closing: 1s, closed: 1s}") },
		play: func(s *site) {
			before := s.describeKernels()
			s.startRouters()
			holdConnections(s)
			s.closeHeld(func(*connection) bool { return true })
			s.awaitCounts()
			s.host(1).awaitNoFlows()
			s.stopRouters(unix.SIGTERM)
			require.Equal(s.t, before, s.describeKernels())
		},
	},
	{
		name: "remove-after-kill", hosts: 2, manual: true,
		play: func(s *site) {
			before := s.describeKernels()
			s.startRouters()
			holdConnections(s)
			s.stopRouters(unix.SIGKILL)
			require.Equal(s.t, s.control, before == s.describeKernels(), "whether nothing is left")
			s.closeHeld((*connection).isRedirected)
			if s.datapath == userspace { // only pins cannot be found without the configuration
				s.host(2).config["weight"] = "unreadable"
			}
			for _, h := range s.hosts {
				h.mustCarom("remove", "--force")
			}
			require.Equal(s.t, before, s.describeKernels())
		},
	},
	{
		// Redirected connections need the state of both hosts. Direct ones need none.
		name: "remove-needs-force", hosts: 2, manual: true,
		play: func(s *site) {
			before := s.describeKernels()
			s.startRouters()
			holdConnections(s)
			if s.control {
				return
			}
			redirected := s.countHeld()["h2"]
			s.stopRouters(unix.SIGTERM)
			for _, h := range s.hosts {
				left := h.describeKernel()
				out, status := h.carom("remove")
				require.NotZero(s.t, status, out)
				require.Regexp(s.t, fmt.Sprintf(`(?s)\b%d connections.*--force`, redirected), out)
				require.Equal(s.t, left, h.describeKernel())
			}
			s.exchangeWithoutRouters()
			s.startRouters()
			s.exchangeOnAll()
			s.stopRouters(unix.SIGTERM)
			s.closeHeld((*connection).isRedirected)
			for _, h := range s.hosts {
				h.mustCarom("remove", "--force")
			}
			require.Equal(s.t, before, s.describeKernels())
		},
	},
	{
		// The client is idle and behind NAT, and replies are relayed. h1 is the entry host of some connections, and
		// serves the others.
		name: "remove-resets-clients", hosts: 2, play: removeUnderIdleClients, warns: []string{"their entry host is gone"},
		arrange: func(s *site) {
			s.rentMachines(allApart(0))
			s.configureAll("services", `[{name: web, port: 80, policy: rr, addrs: [198.19.@.1, "2001:db8:5:@::1"]}]`)
			s.configureAll("alias_prefixes", `[198.19.0.0/16, "2001:db8:5::/48"]`)
		},
	},
}

func removeUnderIdleClients(s *site) {
	for _, h := range s.hosts {
		for _, h.frontend = range h.Addrs() {
			s.dialMany(h, 12, s.hold)
		}
	}
	if s.control {
		return
	}
	s.host(1).stopRouter(unix.SIGTERM)
	s.host(1).mustCarom("remove", "--force")
	for _, c := range s.held {
		if c.isRedirected() {
			_ = c.SetDeadline(time.Now().Add(10 * time.Second)) // sooner than a keepalive would draw the reset
			_, err := c.Read(make([]byte, 1))
			require.ErrorIs(s.t, err, unix.ECONNRESET, "dialled at %s", c.entry)
		}
	}
	s.closeHeld((*connection).needsCarom)
}

// countAcrossRestarts requires that a new router counts the connections that it inherits, although they are
// idle, and that it notices their end.
func countAcrossRestarts(s *site) {
	holdConnections(s)
	s.awaitCounts()
	for _, signal := range []unix.Signal{unix.SIGTERM, unix.SIGKILL} {
		s.stopRouters(signal)
		s.startRouters()
		s.awaitCounts()
	}
	s.exchangeOnAll()
	s.closeHeld(func(*connection) bool { return true })
	s.awaitCounts()
}

// awaitCounts waits until each router counts exactly the held connections that its host serves.
func (s *site) awaitCounts() {
	s.t.Helper()
	if s.control {
		return
	}
	await(s.t, "the counts are right", func() (string, bool) {
		counted, served := map[string]int{}, s.countHeld()
		for _, h := range s.hosts {
			if n := h.countConnections("web"); n != 0 {
				counted[h.Name()] = n
			}
		}
		return fmt.Sprintf("counted: %v, served: %v", counted, served), maps.Equal(counted, served)
	})
}

// countHeld returns how many held connections each server has.
func (s *site) countHeld() map[string]int {
	served := map[string]int{}
	for _, c := range s.held {
		served[c.server]++
	}
	return served
}

// listPins lists all that is in the host's folder for pins, which need not exist.
func (h *host) listPins() string {
	return h.shell("find " + h.dir + "/bpf -path '" + h.config["pin"] + "/*' | sort")
}

func (s *site) describeKernels() (all string) {
	for _, h := range s.hosts {
		all += h.describeKernel()
	}
	return all
}

// describeNetworks lists the hosts' addresses, rules, routes and settings. It leaves out those of the
// router's interface, but for IPv4 addresses, and a counter that poses as a setting. In user space that
// interface has a route for each family.
func (s *site) describeNetworks() string {
	var all strings.Builder
	for _, h := range s.hosts {
		all.WriteString(h.shell(`ip -4 -o addr
			{ ip -6 -o addr; for family in -4 -6; do ip $family rule; ip $family -o route show table all; done; grep -rs . /proc/sys/net; } |
			grep -v -e carom0 -e nf_conntrack_count`))
	}
	return all.String()
}
