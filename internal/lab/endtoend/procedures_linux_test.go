package endtoend

// The tests in this file follow the guides' procedures, with the commands that they read there.

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

func readFile(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// mustMatch returns the first match of a pattern in a text, followed by its groups.
func mustMatch(t *testing.T, pattern, text string) []string {
	t.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(text)
	require.NotNil(t, match, "%s is not in:\n%s", pattern, text)
	return match
}

// readSection returns the text below a heading of a guide, up to the next heading.
func readSection(t *testing.T, guide, heading string) string {
	_, section, isFound := strings.Cut(readFile(t, guide), "# "+heading+"\n")
	require.True(t, isFound, "%s has no section %q", guide, heading)
	section, _, _ = strings.Cut(section, "\n##")
	return section
}

// readRecipe returns the first indented block of a section.
func readRecipe(t *testing.T, guide, heading string) string {
	return mustMatch(t, `(?m)(^    .*\n)+`, readSection(t, guide, heading))[0]
}

// follow runs a guide's commands on the host. They must succeed.
func (h *host) follow(script string) {
	h.t.Helper()
	runScript(h.t, script, h.runForGuide)
}

// runScript lets a shell decide which programs of a script run, and calls run in place of each. The script must succeed.
func runScript(t *testing.T, script string, run func(call string) (output string, status int)) {
	t.Helper()
	prelude := `ask() { echo "$*"; read -r status; return "$status"; }; `
	for _, program := range []string{"carom", "systemctl", "ssh", "curl"} {
		prelude += fmt.Sprintf(`%s() { ask %[1]s "$@"; }; `, program)
	}
	shell := exec.CommandContext(t.Context(), "sh", "-c", prelude+script)
	shell.Env = []string{"PATH=/nonexistent"} // A recipe that gains a reboot must not run it here.
	answers, err := shell.StdinPipe()
	require.NoError(t, err)
	calls, err := shell.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, shell.Start())
	for lines := bufio.NewScanner(calls); lines.Scan(); {
		out, status := run(lines.Text())
		t.Logf("%s: status %d\n%s", lines.Text(), status, out)
		fmt.Fprintln(answers, status)
	}
	require.NoError(t, shell.Wait(), script)
}

// runForGuide runs a call of carom, or does what systemctl would.
func (h *host) runForGuide(call string) (output string, status int) {
	switch call {
	case "systemctl start carom", "systemctl restart carom":
		h.stopRouter(unix.SIGTERM)
		h.startRouter()
		return "", 0
	case "systemctl reload carom":
		h.writeConfig()
		return h.carom("reload")
	}
	words := strings.Fields(call)
	require.Equal(h.t, "carom", words[0], call)
	return h.carom(words[1], words[2:]...)
}

// sessionTimeout is the idle time after which the application forgets a session, and so the service's persistence.
const sessionTimeout = 3 * time.Second

// An audience is clients that come, make some visits, and leave. They dial all hosts in DNS, and must reach the
// server that has their session.
type audience struct {
	*site
	dns        atomic.Pointer[[]*host]
	redirected atomic.Int32 // visits
	servers    sync.Map     // the names of those that have had a whole session
	stop       func()       // fails the test if a visit has failed
}

// newSiteWithSessions returns a site whose service has persistence. No server or router runs yet.
func newSiteWithSessions(t *testing.T, datapath string) *site {
	lab.Require(t)
	t.Parallel()
	s := newSite(t, 3, datapath)
	s.addClients()
	s.configureAll("services", fmt.Sprintf("[{name: web, port: 80, persistence: %v}]", sessionTimeout))
	return s
}

// startServers serves only TCP, since a UDP socket beside a persistent service looks like HTTP/3.
func (s *site) startServers() {
	for _, h := range s.hosts {
		h.startRelease(h.Name())
	}
}

func (s *site) startAudience(dns ...*host) *audience {
	c := &audience{site: s}
	c.publish(dns...)
	ctx, cancel := context.WithCancel(s.t.Context())
	const atOnce = 5 // So an address rests for far longer than its binding lasts.
	wait := startInParallel(atOnce, func(first int) error {
		for client := first; ctx.Err() == nil; client += atOnce {
			if err := c.playSession(client % clients); err != nil {
				return err
			}
		}
		return nil
	})
	c.stop = func() {
		cancel()
		require.NoError(s.t, wait())
	}
	s.t.Cleanup(c.stop)
	return c
}

// publish replaces the hosts that DNS lists.
func (c *audience) publish(dns ...*host) { c.dns.Store(&dns) }

func (c *audience) playSession(client int) error {
	var server string
	var last time.Time
	var entry *host
	for visit := range 7 {
		// The other hosts learn of a binding within a second. Until then only the hash keeps a client, and that changes
		// when a host comes or goes (dpr/place_persist.go). So a client keeps its first address for that long.
		if visit == 0 || visit > 3 {
			dns := *c.dns.Load()
			entry = dns[(client+visit)%len(dns)]
		}
		began := time.Now()
		conn, err := c.connectAs(client, kind{"tcp", entry.Addr4()}, 80)
		if err == nil {
			err = errors.Join(conn.readGreeting(""), conn.exchange(), conn.Close())
		}
		if err != nil {
			return fmt.Errorf("client %d at %s: %w", client, entry.Name(), err)
		}
		if time.Since(last) < sessionTimeout && conn.server != server {
			return fmt.Errorf("at %v, visit %d of client %d has missed its session on %s, and reached %s through %s",
				began, visit, client, server, conn.server, entry.Name())
		}
		if !strings.HasPrefix(conn.server, entry.Name()) {
			c.redirected.Add(1)
		}
		server = conn.server
		last = began
		time.Sleep(400 * time.Millisecond)
	}
	c.servers.Store(server, true)
	return nil
}

// awaitSessions waits until each of some servers has had a further session, and further visits were redirected.
func (c *audience) awaitSessions(servers ...string) {
	c.t.Helper()
	c.servers.Clear()
	before := c.redirected.Load()
	isIdle := func(server string) bool {
		_, hasServed := c.servers.Load(server)
		return !hasServed
	}
	await(c.t, fmt.Sprint(servers, " have sessions"), func() (string, bool) {
		return "", c.redirected.Load() > before && !slices.ContainsFunc(servers, isIdle)
	})
}

func TestGuideFirstInstallation(t *testing.T) {
	s := newSiteWithSessions(t, bpf)
	s.startServers()
	section := readSection(t, "../../../docs/SETUP.md", "A dry run")
	services := mustMatch(t, `(?m)^services: (\[.*\])`, section)
	start := mustMatch(t, "Run `(carom .+?)`, and then `(.+?)`", section)
	dryRun := strings.Replace(services[1], "}", ", persistence: 30m}", 1)
	for _, h := range s.hosts {
		require.NoError(t, s.hold(s.mustDial(h)))
	}
	// Without balancing, a client keeps its session only by keeping its host. Here all have the same.
	visitAll := func(entry *host) {
		for client := range clients {
			conn := s.dialAs(client, kind{"tcp", entry.Addr4()}, 80)
			require.Equal(t, "h1", conn.server, "client %d at %s", client, entry.Name())
			require.NoError(t, conn.Close())
		}
	}
	visitAll(s.host(1))

	s.configureAll("services", dryRun)
	s.underLoad(func() {
		for _, h := range s.hosts {
			h.follow(start[1] + " && " + start[2])
		}
		s.startRouters()
	})
	visitAll(s.host(1))
	s.awaitBindings(clients + 1) // with the client of underLoad
	s.host(1).awaitLine("status", "Takeovers are off on h1, h2, h3")
	s.awaitDoctor("web", false)

	s.configureAll("services", strings.Replace(dryRun, ", policy: stay", "", 1))
	require.Contains(t, section, "`systemctl reload carom`")
	s.underLoad(func() {
		for _, h := range s.hosts {
			h.follow("systemctl reload carom")
		}
	})
	s.awaitChoice("web")
	for _, h := range s.hosts {
		visitAll(h) // At h2 and h3, each of these is redirected.
	}
	require.NotContains(t, s.host(1).mustCarom("status"), "Takeovers are off")
	s.exchangeOnAll()
}

func TestGuideAddingAHost(t *testing.T) {
	s := newSiteWithSessions(t, userspace)
	s.startServers()
	all := s.hosts
	s.hosts = all[:2]
	s.startRouters()
	for _, h := range s.hosts {
		require.NoError(t, s.hold(s.mustDial(h))) // They come from one client, so one of them is redirected.
	}
	require.True(t, slices.ContainsFunc(s.held, (*connection).isRedirected))
	c := s.startAudience(s.hosts...)
	c.awaitSessions("h1", "h2")

	s.hosts = all
	s.host(3).follow(strings.ReplaceAll(readRecipe(t, operating, "Adding a host"), "h4", "h3"))
	s.startRouters() // All run, so this only waits until they are up.
	s.awaitDoctor("web", false)
	c.publish(all...)
	c.awaitSessions("h1", "h2", "h3")
	c.stop()
	s.exchangeOnAll()
}

func TestGuideChangingTheDatapath(t *testing.T) {
	t.Parallel()
	for from, to := range otherDatapath {
		t.Run(from, func(t *testing.T) {
			s := newSiteWithSessions(t, from)
			h1, h2, h3 := s.host(1), s.host(2), s.host(3)
			if from == bpf {
				s.configureAll("takeover", "no") // The recipe's first drain then exits with 4.
			}
			s.startServers()
			s.startRouters()
			c := s.startAudience(h1, h2, h3)
			c.awaitSessions("h1", "h2", "h3")

			c.publish(h1, h2)
			h3.useDatapath(to)
			h3.follow(readRecipe(t, operating, "Emptying a host"))
			h3.follow(readRecipe(t, operating, "Changing the datapath or the pin folder"))
			c.publish(h1, h2, h3)
			c.awaitSessions("h1", "h2", "h3")
			c.stop()
			require.Regexp(t, `(?m)^h3 +up +\S+ +`+to, h1.mustCarom("status"))
		})
	}
}

// startRelease starts a server that greets with a name of its own, since it knows no session of the last one. The
// returned function ends it with its connections.
func (h *host) startRelease(name string) (stop func()) {
	ln := h.ListenForTest(h.t, "tcp", ":80")
	return lab.ServeForTest(context.Background(), h.t, ln, func(c net.Conn) { serveConnection(name, c) })
}

func TestGuideRollingDeploy(t *testing.T) {
	s := newSiteWithSessions(t, bpf)
	logtest.Expect(t, logtest.ServerDown)
	deployer := s.addNeighbour()
	s.configureAll("services", fmt.Sprintf("[{name: web, port: 80, persistence: %v, direct: [%v]}]", sessionTimeout, deployer.Addr4()))
	stopOld := make(map[*host]func())
	for _, h := range s.hosts {
		stopOld[h] = h.startRelease(h.Name() + "-old")
	}
	s.startRouters()
	c := s.startAudience(s.hosts...)
	c.awaitSessions("h1-old", "h2-old", "h3-old")

	recipe := readRecipe(t, "../../../docs/APPLICATIONS.md", "A rolling deploy with a smoke test")
	for _, h := range s.hosts {
		runScript(t, recipe, func(call string) (string, int) {
			call = strings.TrimPrefix(call, "ssh root@h3 ")
			switch {
			case call == "systemctl restart nginx":
				stopOld[h]()
				h.startRelease(h.Name() + "-new")
			case strings.HasPrefix(call, "curl "): // These servers speak no HTTP, so the smoke test reads the greeting.
				smoke := deployer.dialPeer(kind{"tcp", h.Addr4()}, 80)
				require.NoError(t, smoke.Close())
				require.Equal(t, h.Name()+"-new", smoke.server)
			default:
				return h.runForGuide(call)
			}
			return "", 0
		})
	}
	c.awaitSessions("h1-new", "h2-new", "h3-new")
	c.stop()
}

// The status 5 keeps "carom check && systemctl restart carom" from ending connections, and blocks nothing else.
func TestCheckSparesConnections(t *testing.T) {
	onBoth(t, func(t *testing.T, from string) {
		s := newSite(t, 2, from)
		h1 := s.host(1)
		s.startServers()
		s.startRouters()
		s.dialMany(h1, 8, s.hold)
		h1.config["weight"] = "50"
		h1.requireCheck(cli.ExitOK, "a file for a reload")
		h1.config["period"] = "2s"
		h1.requireCheck(cli.ExitOK, "a restart that adopts the connections")
		delete(h1.config, "period")
		if from == bpf {
			pin := h1.config["pin"]
			h1.config["pin"] = pin + "2"
			h1.requireCheck(cli.ExitLosesConnections, "another pin")
			h1.config["pin"] = pin
		}
		h1.useDatapath(otherDatapath[from])
		h1.requireCheck(cli.ExitLosesConnections, "another datapath")
		h1.drain("--keep")
		h1.requireCheck(cli.ExitLosesConnections, "an unfinished drain")
		s.exchangeOnAll()

		s.closeHeld(func(*connection) bool { return true })
		h1.drain("--keep", "--wait")
		h1.requireCheck(cli.ExitOK, "a finished drain")

		require.Contains(t, h1.mustCarom("undrain", "--wait"), "checked only for a listener")
		s.dialMany(h1, 8, s.hold)
		h1.stopRouter(unix.SIGTERM)
		h1.requireCheck(cli.ExitOK, "no router runs")
	})
}

// requireCheck requires an exit status of "carom check".
func (h *host) requireCheck(want int, when string) {
	h.t.Helper()
	out, status := h.carom("check")
	require.Equal(h.t, want, status, "%s, %s: %s", h.Name(), when, out)
}

// One redirected connection keeps both its entry host and its serving host from parting. Once they have parted, the
// check blocks no restart that would join them again.
func TestCheckKeepsPeersTogether(t *testing.T) {
	onBoth(t, func(t *testing.T, datapath string) {
		for network, key := range map[string]string{"tcp": "tunnel_port", "udp": "report_port"} {
			t.Run(network, func(t *testing.T) {
				t.Parallel()
				logtest.Expect(t, logtest.Outage, hostsDiffer, "connections of the last router end")
				s := newSite(t, 2, datapath)
				h1, h2 := s.host(1), s.host(2)
				s.configureAll("services", twoRoundRobins)
				s.startServersAt(":80")
				s.startRouters()
				s.configureAll(key, "7080")
				h1.requireCheck(cli.ExitOK, "no connection")
				s.holdUntilRedirected(network, h1)
				s.exchangeOnAll()
				h1.requireCheck(cli.ExitLosesConnections, "it forwards")
				h2.requireCheck(cli.ExitLosesConnections, "it serves")

				h1.follow("systemctl restart carom")
				h2.awaitCheck()
				delete(h1.config, key)
				h1.requireCheck(cli.ExitOK, "the change is undone")
			})
		}
	})
}

// hostsDiffer matches the warnings of hosts that differ in a cluster-wide setting.
const hostsDiffer = "report-refused|its tunnel_port differs"

// awaitCheck waits until "carom check" passes.
func (h *host) awaitCheck() {
	h.t.Helper()
	await(h.t, "the check passes on "+h.Name(), func() (string, bool) {
		out, status := h.carom("check")
		return out, status == cli.ExitOK
	})
}

// No connection breaks. A bound client moves once, to the host that it dials, and stays there when balancing resumes.
func TestGuideChangingTheCluster(t *testing.T) {
	t.Parallel()
	lab.Require(t)
	for _, row := range []struct{ key, value, datapath string }{
		{"cluster", "production", bpf},
		{"transport", "gossip", userspace},
		{"tunnel_port", "7080", userspace},
		{"report_port", "7082", bpf},
	} {
		t.Run(row.key, func(t *testing.T) {
			s := newSiteWithSessions(t, row.datapath)
			logtest.Expect(t, logtest.Late, hostsDiffer)
			reloadAll := func(settings string) {
				s.configureAll("services", "[{name: web, port: 80, "+settings+"}]")
				for _, h := range s.hosts {
					h.follow("systemctl reload carom")
				}
			}
			// visitAll lets each client dial a host of its own, or one that is some places further, and returns their servers.
			visitAll := func(further int) (servers []string) {
				for client := range clients {
					entry := s.hosts[(client+further)%len(s.hosts)]
					conn := s.dialAs(client, kind{"tcp", entry.Addr4()}, 80)
					servers = append(servers, conn.server)
					require.NoError(t, conn.Close())
				}
				return servers
			}
			var dialled []string
			for client := range clients {
				dialled = append(dialled, s.hosts[client%len(s.hosts)].Name())
			}
			s.configureAll("services", "[{name: web, port: 80, persistence: 5m, policy: rr}]")
			s.configureAll("peers", "[198.51.100.1, 198.51.100.2, 198.51.100.3]")
			s.startServers()
			s.startRouters()
			require.NotEqual(t, dialled, visitAll(0))
			for _, h := range s.hosts {
				require.NoError(t, s.hold(s.mustDial(h))) // They come from one client, so two of them are redirected.
			}
			s.awaitBindings(clients + 1)

			s.underLoad(func() { reloadAll("policy: stay") })
			require.Equal(t, dialled, visitAll(0))
			s.configureAll(row.key, row.value)
			for _, h := range s.hosts {
				h.requireCheck(cli.ExitLosesConnections, "redirected connections are open")
			}
			s.closeHeld((*connection).isRedirected)
			for _, h := range s.hosts {
				h.awaitCheck()
				require.NoError(t, s.hold(s.mustDial(h)))
			}

			recipe := readRecipe(t, operating, "Changing a cluster-wide setting")
			s.underLoad(func() {
				for _, h := range s.hosts {
					h.follow(recipe)
					require.Equal(t, dialled, visitAll(0))
				}
				s.startRouters() // All run, so this only waits until they are up.
			})

			reloadAll("policy: stay, persistence: 5m")
			require.Equal(t, dialled, visitAll(0))
			s.awaitBindings(clients + 1) // All clients are known, so the dry run need not last for 5m.
			s.underLoad(func() { reloadAll("policy: rr, persistence: 5m") })
			s.awaitChoice("web")
			for further := range s.hosts {
				require.Equal(t, dialled, visitAll(further))
			}
			s.exchangeOnAll()
		})
	}
}

func TestTakeoversFollowTheDryRun(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	logtest.Expect(t, logtest.Outage)
	const dryRun = "[{name: web, port: 80, policy: stay}]"
	s := newSite(t, 2, bpf)
	h1, h2 := s.host(1), s.host(2)
	s.configureAll("services", dryRun)
	s.startServers()
	s.startRouters()
	h2.cutOff()
	h1.awaitLine("status", "h2", "unreachable")
	time.Sleep(3 * time.Second) // a takeover takes two
	require.Zero(t, h1.readMetric("carom_takeovers"))

	h1.config["services"] = webRoundRobin
	h1.follow("systemctl reload carom")
	s.awaitLog("address-taken")
	require.Equal(t, "h1", s.mustDial(h2).server)

	h1.config["services"] = dryRun
	h1.follow("systemctl reload carom")
	time.Sleep(2 * time.Second)
	require.Equal(t, 1, h1.readMetric("carom_takeovers"))
	require.Equal(t, "h1", s.mustDial(h2).server)
}

func TestPairIsPromisedATakeoverOnlyWithAGateway(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	s := newSite(t, 2, userspace)
	h1, h2 := s.host(1), s.host(2)
	s.startServers()
	s.startRouters()
	h1.awaitLine("status", "h1, this host, may be switched off")
	h2.shell("ip route del default")
	h1.awaitLine("status", "h1, this host, should not be switched off", "the default gateway of h2 does not answer")
	require.Contains(t, h1.mustCarom("doctor"), "give h2 a default route")
}
