package endtoend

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
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// An action is something that an operator does to a host on an ordinary day. None may cost a session.
type action struct {
	name string
	do   func(*site, *host)
}

var actions = []action{
	{"upgrade", func(s *site, h *host) { s.restartRouter(h, unix.SIGTERM) }},
	{"upgrade all hosts at once", func(s *site, _ *host) {
		s.awaitRestartable()
		s.stopRouters(unix.SIGTERM)
		s.startRouters()
	}},
	// Only the entry host's router is killed: dpr/place_persist.go has a limit for that of a serving host.
	{"kill h1's router", func(s *site, _ *host) { s.restartRouter(s.host(1), unix.SIGKILL) }},
	{"reload", func(_ *site, h *host) { h.reloadWithOtherWeight() }},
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
		s.awaitRestartable()
		h1.stopRouter(unix.SIGTERM)
		s.launchRouters()
		require.Equal(s.t, 4, s.dialAtOnce(h1, 4))
		h1.undrain()
		s.startRouters()
	}},
}

func (h *host) reloadWithOtherWeight() {
	h.config["weight"] = map[bool]string{false: "2", true: "1"}[h.config["weight"] == "2"]
	h.reload()
}

func (h *host) undrain() {
	h.mustCarom("undrain")
}

// TestOrdinaryDays plays random actions on hosts with random datapaths, while bound clients, UDP sessions and open
// connections go on. A subtest's name is its seed, so "-run TestOrdinaryDays/^7$" repeats a day.
//
// On the first days the routers have tiny batches and pages, so that they cross the same bounds as at a busy site.
func TestOrdinaryDays(t *testing.T) {
	t.Parallel()
	lab.Require(t)
	const seeds = 20
	const tinySeeds = 10
	for seed := uint64(1); seed <= seeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 0))
			day := situation{
				name: "day", noNAT: true,
				arrange: func(s *site) {
					if seed <= tinySeeds {
						s.useTinyBatches()
					}
					useSessions(s)
					s.configureAll("services", strings.TrimSuffix(withSessions, "]")+
						", {name: chat, protocol: udp, port: 81, policy: rr, "+bothFamilies+"}]")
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

func (s *site) useTinyBatches() {
	path, err := buildTinyCommand()
	require.NoError(s.t, err)
	for _, h := range s.hosts {
		h.program = path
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
	servers := s.holdCrowd(h1)
	s.awaitBindings(len(bound) + len(servers) + 1) // One more has made the held connections.
	h1.undrain()

	s.keepHosts(slices.Concat(bound, sessions), func() {
		for range 4 {
			a := actions[random.IntN(len(actions))]
			h := s.hosts[random.IntN(len(s.hosts))]
			s.t.Logf("%s: %s (%s)", time.Now().Format(time.StampMilli), a.name, h.Name())
			a.do(s, h)
			s.exchangeOnAll()
			s.requireHeldAreListed(h)
		}

		// These reloads span several ticks, so some come while the sweep over h1's flows pauses.
		for range 8 {
			time.Sleep(cadence.Period / 2)
			h1.reloadWithOtherWeight()
		}
	})
	s.requireCrowdIsBound(servers)
}

// crowd returns the visitors of a host that make no new connection during the day.
func crowd(h *host) (all []visitor) {
	for client := activeClients; client < clients; client++ {
		all = append(all, visitor{client, kind{"tcp", h.Addr4()}}, visitor{client, kind{"tcp", h.Addr6()}})
	}
	return all
}

// holdCrowd opens connections to a drained host, more than twice as many as the largest tiny batch holds. It returns who
// serves each visitor of the crowd.
func (s *site) holdCrowd(drained *host) (servers []string) {
	const connections = 300
	visitors := crowd(drained)
	for i := range connections {
		v := visitors[i%len(visitors)]
		c := s.dialAs(v.client, v.kind, 80)
		require.NotEqual(s.t, drained.Name(), c.server)
		require.NoError(s.t, s.hold(c))
		servers = append(servers, c.server)
	}
	return servers[:len(visitors)]
}

// requireCrowdIsBound requires that each visitor of the crowd gets its server, whichever host it dials.
func (s *site) requireCrowdIsBound(servers []string) {
	for _, h := range s.hosts {
		for i, v := range crowd(h) {
			server, err := s.visit(v, 80)
			require.NoError(s.t, err)
			require.Equal(s.t, servers[i], server, "client %d at %v", v.client, v.to)
		}
	}
}

// requireHeldAreListed requires that "carom flows" at a host shows each held connection once, with the right hosts.
func (s *site) requireHeldAreListed(at *host) {
	type ends struct{ client, frontend string }
	type hosts struct{ entry, server string }
	listed := make(map[ends][]hosts)
	for row := range strings.Lines(at.mustCarom("flows", "--service", "web")) {
		cells := strings.Fields(row)
		key := ends{client: cells[1], frontend: cells[2]}
		listed[key] = append(listed[key], hosts{entry: cells[3], server: cells[4]})
	}
	for _, c := range s.held {
		key := ends{client: c.LocalAddr().String(), frontend: c.RemoteAddr().String()}
		require.Equal(s.t, []hosts{{c.entry, c.server}}, listed[key], "%v, as %s lists it", key, at.Name())
	}
}
