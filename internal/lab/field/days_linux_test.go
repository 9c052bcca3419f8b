package field

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// An action is something that an operator does to a host on an ordinary day. None may cost a session.
type action struct {
	name string
	do   func(*site, *host)
}

var actions = []action{
	{"upgrade", func(s *site, h *host) { s.restartRouter(h, unix.SIGTERM) }},
	{"upgrade all hosts at once", func(s *site, _ *host) {
		time.Sleep(settleTime)
		s.stopRouters(unix.SIGTERM)
		s.startRouters()
	}},
	// Only the entry host's router is killed: docs/FAULTS.md has a limit for that of a serving host.
	{"kill h1's router", func(s *site, _ *host) { s.restartRouter(s.host(1), unix.SIGKILL) }},
	{"reload", func(_ *site, h *host) {
		h.config["weight"] = map[bool]string{false: "2", true: "1"}[h.config["weight"] == "2"]
		h.reload()
	}},
	{"add or remove a service", func(s *site, _ *host) {
		const extra = "{name: extra, protocol: udp, port: 82, check: {program: [/bin/true]}}, "
		for _, h := range s.hosts {
			rest, hadIt := strings.CutPrefix(h.config["services"], "["+extra)
			if hadIt {
				h.config["services"] = "[" + rest
			} else {
				h.config["services"] = "[" + extra + rest[1:]
			}
			h.reload()
		}
	}},
	// A drain moves the clients that are bound to its host, and h1 has none.
	{"upgrade h1 while it is drained", func(s *site, _ *host) {
		h1 := s.host(1)
		h1.drain()
		time.Sleep(settleTime)
		h1.stopRouter(unix.SIGTERM)
		s.launchRouters()
		require.Equal(s.t, 4, s.dialAtOnce(h1, 4))
		h1.undrain()
		s.startRouters()
	}},
}

func (h *host) undrain() {
	out, status := h.carom("undrain")
	require.Zero(h.t, status, out)
}

// TestOrdinaryDays plays random actions on hosts with random datapaths, while bound clients, UDP sessions and open
// connections go on. A subtest's name is its seed, so "-run TestOrdinaryDays/^7$" repeats a day.
func TestOrdinaryDays(t *testing.T) {
	lab.Require(t)
	const seeds = 20
	for seed := uint64(1); seed <= seeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 0))
			day := situation{
				name: "day", noNAT: true,
				arrange: func(s *site) {
					useSessions(s)
					s.configureAll("services", strings.TrimSuffix(withSessions, "]")+
						", {name: chat, protocol: udp, port: 81, policy: rr, "+bothAddrs+"}]")
					for _, peer := range s.hosts[1:] {
						peer.useDatapath(datapaths[random.IntN(len(datapaths))])
					}
				},
				play: func(s *site) { playDay(s, random) },
			}
			day.runAs(t, datapaths[seed%2])
		})
	}
}

func playDay(s *site, random *rand.Rand) {
	h1 := s.host(1)
	sessions := s.sessions(visitorsOf(h1, "udp"), ordinaryPort)
	bound := s.revisits(visitorsOf(h1, "tcp", "udp"))

	// The clients are bound to the peers, where they would not be without carom.
	h1.drain()
	require.NotContains(s.t, s.keepHosts(bound, func() {}), "h1")
	s.dialMany(h1, 6, s.hold)
	h1.undrain()

	s.keepHosts(slices.Concat(bound, sessions), func() {
		for range 4 {
			a := actions[random.IntN(len(actions))]
			h := s.hosts[random.IntN(len(s.hosts))]
			s.t.Logf("%s: %s (%s)", time.Now().Format(time.StampMilli), a.name, h.Name())
			a.do(s, h)
			s.exchangeOnAll()
		}
	})
}
