package endtoend

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// TestUpgrade replaces the routers one by one, and then rolls them back. Open connections, UDP sessions and bound clients
// must go on. CAROM_PREVIOUS names the command of the previous release, as .ci/release does it. Without it, this build
// replaces itself.
//
// Clients wait only for flow.MaxRestartTime. So they change their hosts on a machine that is too busy to let a new router
// hear and probe its peers in that time.
func TestUpgrade(t *testing.T) {
	upgrade := situation{
		name: "upgrade", noNAT: true,
		arrange: func(s *site) {
			useSessions(s)
			s.configureAll("services", strings.TrimSuffix(withSessions, "]")+
				", {name: chat, protocol: udp, port: 81, policy: rr, "+bothFamilies+"}]")
			for _, h := range s.hosts {
				h.program = os.Getenv("CAROM_PREVIOUS")
			}
		},
		play: upgradeAll,
	}
	onBoth(t, upgrade.runAs)
}

func upgradeAll(s *site) {
	h1 := s.host(1)
	sessions := s.sessions(visitorsOf(h1, "udp"), ordinaryPort)

	// The clients are bound to the peers, where they would not be without carom.
	h1.drain()
	bound := s.revisits(visitorsOf(h1, "tcp", "udp"))
	require.NotContains(s.t, s.keepHosts(bound, func() {}), "h1")
	s.dialMany(h1, 6, s.hold)
	h1.undrain()

	const thisBuild = ""
	s.keepHosts(slices.Concat(bound, sessions), func() {
		for _, program := range []string{thisBuild, os.Getenv("CAROM_PREVIOUS")} {
			for _, h := range s.hosts {
				h.program = program
				require.NotContains(s.t, h.mustCarom("check"), "when this one starts", "all state can be adopted")
				s.restartRouter(h, unix.SIGTERM)
				s.exchangeOnAll()
			}
		}
	})
}
