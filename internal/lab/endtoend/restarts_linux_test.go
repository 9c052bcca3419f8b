package endtoend

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/flow"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

const (
	// withSessions has a persistent service of each protocol, and an ordinary one on ordinaryPort.
	withSessions = "[{name: web, port: 80, policy: rr, persistence: 5m, " + bothFamilies + "}, " +
		"{name: game, protocol: udp, port: 80, policy: rr, persistence: 5m, " + bothFamilies + "}, " +
		"{name: plain, port: 81, policy: rr}]"
	ordinaryPort = 81
	// withGame has a UDP service whose check notices nothing.
	withGame = "[{name: web, port: 80}, {name: game, protocol: udp, port: [80, 82], policy: rr, check: /bin/true, " + bothFamilies + "}]"
)

// In these situations an operator restarts a router or a server, or changes the services.
var restartSituations = []situation{
	{name: "bound-clients-wait", heavy: true, noNAT: true, arrange: useSessions, play: restartWithBoundClients},
	{name: "drained-host-restarts", heavy: true, hosts: 2, play: restartWhileDrained},
	{name: "remove-tries-again", hosts: 2, noNAT: true, warns: []string{logtest.Outage}, play: removeWhilePeerRefuses},
	{name: "wait-ends", hosts: 2, noNAT: true, arrange: useSessions, play: outlastTheWait},
	{name: "nobody-waits", hosts: 2, noNAT: true, manual: true, arrange: useSessions, play: waitForNothing},
	{
		name: "udp-service-comes-and-goes", noNAT: true, play: addAndRemoveGame,
		arrange: func(s *site) {
			s.addClients()
			s.configureAll("alias_prefixes", `[198.51.100.0/24, "2001:db8:1::/64"]`)
		},
	},
	{
		name: "reboot-during-restart", noNAT: true, warns: []string{logtest.Outage}, play: rebootWhileRouterIsAway, services: withGame,
		arrange: func(s *site) {
			s.addClients()
			s.configureAll("takeover", "no")
			s.host(1).config["pin"] = `""` // so that it loses its records
		},
	},
	{
		name: "udp-refused-by-peer", noNAT: true, warns: []string{logtest.ServerDown, "ejected"}, services: withGame,
		arrange: func(s *site) {
			s.addClients()
			s.host(1).config["weight"] = "0"
			s.host(2).listen = ""
		},
		manual: true, play: refuseDatagrams,
	},
}

func useSessions(s *site) {
	s.addClients()
	s.configureAll("services", withSessions)
	s.startServersAt(fmt.Sprint(":", ordinaryPort))
}

// A visitor is one of the clients of addClients, and what it dials.
type visitor struct {
	client int
	kind
}

// activeClients is how many of the clients visitorsOf uses.
const activeClients = 6

// visitorsOf returns some visitors of each address family.
func visitorsOf(h *host, networks ...string) (all []visitor) {
	for _, network := range networks {
		for _, to := range h.Addrs() {
			for client := range activeClients {
				all = append(all, visitor{client, kind{network, to}})
			}
		}
	}
	return all
}

// askName returns who serves a flow. It repeats a datagram that gets no answer, as real clients do.
func (c *connection) askName() (string, error) {
	if !c.isUDP() {
		err := c.readGreeting("")
		return c.server, err
	}
	reply := make([]byte, 256)
	for deadline := time.Now().Add(clientTimeout); ; {
		_ = c.SetWriteDeadline(time.Now().Add(clientTimeout))
		if _, err := io.WriteString(c, "hello"); err != nil {
			return "", err
		}
		_ = c.SetReadDeadline(time.Now().Add(300 * time.Millisecond))
		n, err := c.Read(reply)
		if !os.IsTimeout(err) || time.Now().After(deadline) {
			name, _, _ := strings.Cut(string(reply[:n]), " ")
			return name, err
		}
	}
}

// visit makes a new flow, and returns who serves it.
func (s *site) visit(v visitor, port uint16) (server string, _ error) {
	c, err := s.connectAs(v.client, v.kind, port)
	if err != nil {
		return "", err
	}
	defer c.Close()
	return c.askName()
}

// A question returns who serves a client. The answer must stay the same.
type question func() (server string, _ error)

// revisits returns a question for each visitor that makes a new flow each time.
func (s *site) revisits(visitors []visitor) (all []question) {
	for _, v := range visitors {
		all = append(all, func() (string, error) { return s.visit(v, 80) })
	}
	return all
}

// revisitsByName is revisits for visitors who look the name up for each flow. They dial h1 first.
func (s *site) revisitsByName(visitors []visitor) (all []question) {
	for _, v := range visitors {
		lookups := 0
		all = append(all, func() (string, error) {
			entry := s.lookUp(lookups)
			lookups++
			if v.to.Is4() {
				v.to = entry.Addr4()
			} else {
				v.to = entry.Addr6()
			}
			return s.visit(v, 80)
		})
	}
	return all
}

// sessions returns a question for each visitor that keeps one UDP flow.
func (s *site) sessions(visitors []visitor, port uint16) (all []question) {
	for _, v := range visitors {
		c, err := s.connectAs(v.client, v.kind, port)
		require.NoError(s.t, err)
		s.t.Cleanup(func() { c.Close() })
		all = append(all, c.askName)
	}
	return all
}

// askAll asks each question once, and returns who has answered it.
func (s *site) askAll(questions []question) (servers []string) {
	s.t.Helper()
	for _, ask := range questions {
		server, err := ask()
		require.NoError(s.t, err)
		servers = append(servers, server)
	}
	return servers
}

// keepHosts asks all questions before, during and after an event, and requires that no answer changes. It returns how
// many clients each host serves.
func (s *site) keepHosts(questions []question, event func()) (served map[string]int) {
	s.t.Helper()
	first := s.askAll(questions)

	during, end := context.WithCancel(s.t.Context())
	defer end()
	slowest := make([]time.Duration, len(questions))
	wait := startInParallel(len(questions), func(i int) error {
		for isLast := false; !isLast; {
			isLast = !cadence.Sleep(during, time.Duration(150+3*i)*time.Millisecond)
			began := time.Now()
			if server, err := questions[i](); err != nil || server != first[i] {
				return fmt.Errorf("client %d of %s got %q at %s: %v", i, first[i], server, time.Now().Format(time.StampMilli), err)
			}
			slowest[i] = max(slowest[i], time.Since(began))
		}
		return nil
	})
	event()
	end()
	require.NoError(s.t, wait())
	s.t.Logf("the slowest client has waited %v", slices.Max(slowest).Round(10*time.Millisecond))
	return countEach(first)
}

// requireServedAtOnce requires that a host itself accepts a client's first SYN. Call it only while no router
// runs, since a router that starves makes clients retransmit, too.
func (s *site) requireServedAtOnce(h *host, port uint16, why string) {
	s.t.Helper()
	c := s.dialAs(0, kind{"tcp", h.Addr4()}, port)
	defer c.Close()
	require.Equal(s.t, h.Name(), c.server, why)
	require.Zero(s.t, c.countRetransmits(s.t), why)
}

func (c *connection) countRetransmits(t *testing.T) uint32 {
	info, err := lab.TCPInfo(c.Conn)
	require.NoError(t, err)
	return info.Total_retrans
}

// awaitRestartable waits until the clients of each running router would wait for its successor.
func (s *site) awaitRestartable() {
	s.t.Helper()
	for _, h := range s.hosts {
		const metric = "carom_router_restartable"
		switch {
		case h.router == nil:
		case strings.Contains(h.scrape(), metric):
			h.awaitMetric(metric, 1)
		default:
			time.Sleep(2 * time.Second) // The previous release does not say it.
		}
	}
}

// restartRouter replaces a host's router.
func (s *site) restartRouter(h *host, by unix.Signal) {
	if !s.control {
		s.awaitRestartable()
		h.stopRouter(by)
		s.startRouters()
	}
}

// reload makes the host's router, if there is one, read its configuration again.
func (h *host) reload() {
	if h.router == nil {
		return
	}
	const done = "configuration changed"
	before := strings.Count(h.router.Output(), done)
	h.writeConfig()
	require.NoError(h.t, h.router.Signal(unix.SIGHUP))
	await(h.t, h.Name()+" has reloaded", func() (string, bool) {
		log := h.router.Output()
		return log, strings.Count(log, done) > before
	})
}

func restartWithBoundClients(s *site) {
	h1 := s.host(1)
	questions := s.revisitsByName(visitorsOf(h1, "tcp", "udp"))
	s.askAll(questions)
	s.awaitBindings(len(questions)) // The policy is rr, so the other hosts cannot guess them.
	for _, signal := range []unix.Signal{unix.SIGTERM, unix.SIGKILL} {
		served := s.keepHosts(questions, func() { s.restartRouter(h1, signal) })
		require.Equal(s.t, s.control, len(served) == 1, served)
	}
}

// restartWhileDrained stops a router that has no open flows.
func restartWhileDrained(s *site) {
	if s.control {
		holdConnections(s)
		return
	}
	h1 := s.host(1)
	h1.drain("--wait")
	h1.stopRouter(unix.SIGTERM)
	h1.router = h1.spawnRouter()
	require.Equal(s.t, 10, s.dialAtOnce(h1, 10))
}

// outlastTheWait requires that clients are served although no router comes that could place them.
func outlastTheWait(s *site) {
	h1 := s.host(1)
	if s.control {
		s.requireServedAtOnce(h1, 80, "without carom")
		return
	}
	// Until a router's last heartbeat has expired, the kernel may still send SYNs to it, and they are lost.
	const heartbeatExpiry = time.Second
	web := kind{"tcp", h1.Addr4()}

	s.awaitRestartable()
	require.NoError(s.t, h1.router.Signal(unix.SIGSTOP))
	time.Sleep(heartbeatExpiry)
	c := s.dialAs(0, web, 80)
	require.Equal(s.t, "h1", c.server, "the router hangs")
	require.NotZero(s.t, c.countRetransmits(s.t), "the client has waited for the router that hangs")
	require.NoError(s.t, h1.router.Signal(unix.SIGCONT))
	s.startRouters()

	s.awaitRestartable()
	h1.stopRouter(unix.SIGKILL)
	for waitEnds := time.Now().Add(flow.MaxRestartTime); time.Now().Before(waitEnds); {
		h1.getsPriority = false // With priority, this loop would take a processor from the other tests.
		crashing := h1.spawnRouter()
		require.True(s.t, crashing.awaitStart(s.t))
		crashing.stop(unix.SIGKILL)
	}
	time.Sleep(heartbeatExpiry)
	s.requireServedAtOnce(h1, 80, "routers that crash at their start do not prolong the wait")

	s.launchRouters()
	s.dialAs(0, web, 80)
	require.Zero(s.t, h1.readMetric(droppedPackets), "the next router does not begin the wait anew")
}

// droppedPackets counts, among others, the SYNs that a router makes wait.
const droppedPackets = `carom_packets_total{verdict="drop"}`

func waitForNothing(s *site) {
	h1 := s.host(1)
	if s.control {
		s.requireServedAtOnce(h1, 80, "without carom")
		return
	}
	pristine := h1.describeKernel()
	h1.startRouter()
	await(s.t, "the first router has started", func() (string, bool) {
		require.NoError(s.t, s.dialAs(0, kind{"tcp", h1.Addr4()}, 80).closeByServer())
		return "", h1.readMetric("carom_router_restartable") == 1
	})
	require.Zero(s.t, h1.readMetric(droppedPackets), "a first start")
	h1.stopRouter(unix.SIGTERM)
	s.requireServedAtOnce(h1, 80, "a cluster of one")
	require.Equal(s.t, pristine, h1.describeKernel())

	s.startRouters()
	_, err := s.visit(visitor{kind: kind{"tcp", h1.Addr4()}}, 80)
	require.NoError(s.t, err)
	s.awaitRestartable()
	h1.stopRouter(unix.SIGTERM)
	require.NotEqual(s.t, pristine, h1.describeKernel(), "the persistent services wait")
	s.requireServedAtOnce(h1, ordinaryPort, "an ordinary service")

	bindings := h1.config["socket"] + ".bindings"
	require.FileExists(s.t, bindings)
	h1.mustCarom("remove")
	require.NoFileExists(s.t, bindings)
	s.requireServedAtOnce(h1, 80, "after carom remove")
	require.Equal(s.t, pristine, h1.describeKernel())
}

// awaitRedirectOf waits until a peer serves a new flow of one of h1's visitors.
func (s *site) awaitRedirectOf(v visitor) {
	await(s.t, "new flows are redirected", func() (string, bool) {
		server, err := s.visit(v, 80)
		require.NoError(s.t, err)
		return server, s.control || server != "h1"
	})
}

func addAndRemoveGame(s *site) {
	h1 := s.host(1)
	visitors := visitorsOf(h1, "udp")
	without := h1.config["services"]
	s.keepHosts(s.sessions(visitors, 80), func() {
		s.configureAll("services", withGame)
		for _, h := range slices.Backward(s.hosts) {
			h.reload()
		}
		s.awaitRedirectOf(visitors[0])
	})

	// h1 goes on redirecting to h2 for a moment, since it does not hear that h2 has removed the service.
	h1.shell("nft 'table inet deaf { chain input { type filter hook input priority 0; udp dport 6082 drop; }; }'")
	s.host(2).config["services"] = without
	s.host(2).reload()
	late := s.sessions(visitors, 80)
	awaitAnswers := startInParallel(len(late), func(i int) error {
		_, err := late[i]()
		return err
	})
	h1.shell("sleep .1; nft delete table inet deaf")
	require.NoError(s.t, awaitAnswers())
}

// refuseDatagrams has no server at h2, and none anywhere on port 82. h1 would rather not serve.
func refuseDatagrams(s *site) {
	h1 := s.host(1)
	want := "h1"
	if !s.control {
		want = "h3"
		s.launchRouters()
		h1.awaitLine("status", "Paths between hosts: 18 by link.")
		s.awaitAllJoined()
	}
	for _, v := range visitorsOf(h1, "udp") {
		server, err := s.visit(v, 80)
		require.NoError(s.t, err)
		require.Equal(s.t, want, server)
		if v.client == 0 {
			_, err = s.visit(v, 82)
			require.ErrorIs(s.t, err, unix.ECONNREFUSED)
		}
	}
}

// rebootWhileRouterIsAway lets idle sessions of h2 go on after h1 has joined, and before h2 can list them.
func rebootWhileRouterIsAway(s *site) {
	h1, h2 := s.host(1), s.host(2)
	if s.control {
		s.sessionsAt(h1, h1)
		return
	}
	sessions := slices.Concat(s.sessionsAt(h1, h2), s.sessionsAt(h1, h2))
	h2.stopRouter(unix.SIGTERM)
	h1.stopRouter(unix.SIGTERM)
	h1.mustCarom("guard")
	h1.startRouter()
	h1.awaitPeers(1)
	s.awaitNoNewHost()

	servers := make([]string, len(sessions))
	h2.router = h2.spawnRouter()
	require.NoError(s.t, lab.InParallel(len(sessions), func(i int) (err error) {
		servers[i], err = sessions[i]()
		return err
	}))
	require.Equal(s.t, []string{"h2"}, slices.Compact(servers))
}

// removeWhilePeerRefuses retires h1 while its only peer reports, but takes no call for a few seconds.
func removeWhilePeerRefuses(s *site) {
	h1, h2 := s.host(1), s.host(2)
	s.awaitRedirect(h1)
	if s.control {
		return
	}
	h1.stopRouter(unix.SIGTERM)
	h2.shell("nft 'table inet busy { chain input { type filter hook input priority 0; tcp dport 6080 reject with tcp reset; }; }'")
	h2.shellInBackground("sleep 3; nft delete table inet busy; exec sleep 600")
	out := h1.mustCarom("remove", "--force")
	require.NotContains(s.t, out, "no other host has been told")
}
