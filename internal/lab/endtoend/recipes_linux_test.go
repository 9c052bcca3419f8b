package endtoend

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// useRecipe gives all hosts the services of the recipe in docs/MIGRATING.md that has a service of that name.
func (s *site) useRecipe(service string) {
	guide := readFile(s.t, "../../../docs/MIGRATING.md")
	recipe := mustMatch(s.t, "services:(\n  - name: "+service+"\n[^`]*)", guide)
	for _, h := range s.hosts {
		h.config["services"] = recipe[1]
	}
}

// serveHTTP answers requests until the test ends, or until the returned server is closed.
func (h *host) serveHTTP(address string, answer http.HandlerFunc, start func(*httptest.Server)) *httptest.Server {
	server := &httptest.Server{Listener: h.ListenForTest(h.t, "tcp", address), Config: &http.Server{Handler: answer}}
	start(server)
	h.t.Cleanup(server.Close)
	return server
}

// serveStatus is serveHTTP for a server that answers each request with a status.
func (h *host) serveStatus(address string, code int, start func(*httptest.Server)) *httptest.Server {
	return h.serveHTTP(address, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(code) }, start)
}

// awaitDoctor waits until doctor's status and the alert for unhealthy servers both say that there is a fault, or none.
func (s *site) awaitDoctor(service string, wantsFault bool) {
	s.t.Helper()
	await(s.t, fmt.Sprint("doctor finds a fault: ", wantsFault), func() (string, bool) {
		alerts := s.sumMetric(`carom_service_fault{service="` + service + `"}`)
		out, status := s.host(2).carom("doctor")
		return out, (status != 0) == wantsFault && (alerts > 0) == wantsFault
	})
}

// startRecipe starts the routers, and waits until all have joined.
func (s *site) startRecipe(service string) {
	s.useRecipe(service)
	s.launchRouters()
	s.host(2).awaitLine("status", "Paths between hosts: 6 by link.")
	s.awaitAllJoined()
	s.awaitDoctor(service, false)
}

func TestRecipesPassDoctor(t *testing.T) {
	t.Parallel()
	lab.Require(t)
	plain := (*httptest.Server).Start
	for name, play := range map[string]func(*site){
		"patroni": func(s *site) {
			primary := s.host(1).serveStatus(":8008", http.StatusOK, plain)
			for _, replica := range s.hosts[1:] {
				replica.serveStatus(":8008", http.StatusServiceUnavailable, plain)
			}
			s.startServersAt(":5432")
			s.startRecipe("primary")
			pooled := s.host(3).dialPeer(kind{"tcp", s.host(2).Addr4()}, 5432)
			require.Equal(s.t, "h1", pooled.server)
			logtest.Expect(s.t, "connections-closed")
			primary.Close()
			s.awaitDoctor("primary", true)
			await(s.t, "the client is reset", func() (string, bool) {
				err := pooled.exchange()
				return fmt.Sprint(err), errors.Is(err, unix.ECONNRESET)
			})
		},
		"kubernetes": func(s *site) {
			var last *httptest.Server
			for _, h := range s.hosts {
				last = h.serveStatus(":6443", http.StatusOK, (*httptest.Server).StartTLS)
			}
			s.startRecipe("apiserver")
			last.Close()
			s.awaitDoctor("apiserver", true)
			s.host(3).drain()
			s.awaitDoctor("apiserver", false)
		},
		"director": func(s *site) {
			for _, h := range s.hosts {
				h.serveStatus(":80", http.StatusOK, plain)
			}
			s.host(3).config["id"] = "sorry"
			s.startRecipe("web")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			logtest.Expect(t, logtest.ServerDown)
			s := newSite(t, 3, bpf)
			play(s)
			s.stopRouters(unix.SIGTERM)
		})
	}
}

// Sentinels keep dialling a replica that restarts. If they got the primary instead, they would demote it.
func TestRedisWithSentinel(t *testing.T) {
	lab.Require(t)
	skip.Without(t, "redis-server")
	t.Parallel()
	situation{name: "replica-restarts", manual: true, play: restartReplica}.run(t)
}

func restartReplica(s *site) {
	startRedis := func(h *host) *lab.Process {
		args := []string{"--dir", h.dir, "--protected-mode", "no", "--save", "", "--repl-diskless-sync-delay", "0"}
		if h.number > 1 {
			args = append(args, "--replicaof", "198.51.100.1", "6379")
		}
		return h.SpawnForTest(s.t, exec.Command("redis-server", args...))
	}
	awaitAnswer := func(from machine, question, part string, times int) {
		await(s.t, question+" says "+part, func() (string, bool) {
			out, _ := from.execute(exec.Command("redis-cli", strings.Fields(question)...))
			return out, strings.Count(out, part) == times
		})
	}
	var last *lab.Process
	for _, h := range s.hosts {
		last = startRedis(h)
	}
	awaitAnswer(s.host(1).machine, "info replication", "state=online", 2)
	const replicas = "-p 26379 sentinel replicas main"
	for _, h := range s.hosts {
		file := filepath.Join(h.dir, "sentinel.conf")
		const text = "protected-mode no\nsentinel monitor main 198.51.100.1 6379 2\nsentinel down-after-milliseconds main 3000\n"
		require.NoError(s.t, os.WriteFile(file, []byte(text), 0o600))
		h.SpawnForTest(s.t, exec.Command("redis-server", file, "--sentinel"))
		awaitAnswer(h.machine, replicas, "role-reported\nslave", 2)
	}
	writeAt := s.host(1)
	if !s.control {
		s.startRecipe("redis")
		writeAt = s.host(2)
	}

	require.NoError(s.t, last.Signal(unix.SIGTERM))
	<-last.Ended()
	awaitAnswer(s.host(2).machine, replicas, "s_down", 1) // No other host answers in the replica's name.
	startRedis(s.host(3))
	awaitAnswer(s.host(2).machine, replicas, "s_down", 0)
	awaitAnswer(s.host(1).machine, "info replication", "state=online", 2)
	require.Equal(s.t, "OK\n", s.client.shell(fmt.Sprint("redis-cli -h ", writeAt.Addr4(), " set key value")))
}

// A host's own programs never leave an address that it has on lo, so balance_peers does nothing there.
func TestBalancePeersAtVirtualAddress(t *testing.T) {
	t.Parallel()
	logtest.Expect(t, "event=peers-unbalanced")
	h := newLAN(t, "a").hosts[0]
	configure := func(settings string) {
		h.config["services"] = "[{name: web, port: 80, " + settings + "}]"
	}
	h.config["interfaces"] = "[eth0]"
	h.shell(`ip addr add 10.2.0.50/24 dev eth0
		ip addr add 10.2.0.51/32 dev lo
		ip addr add 10.2.0.52/32 dev lo; ip addr add 10.2.0.52/32 dev eth0
		ip addr add fd02::53/128 dev lo`)
	const warning = "service web has balance_peers, but "
	for name, tt := range map[string]struct {
		settings string
		warnsOf  string
	}{
		"an address of its own":          {"addrs: [10.2.0.50], balance_peers: yes", ""},
		"without balance_peers":          {"addrs: [10.2.0.51]", ""},
		"on lo":                          {"addrs: [10.2.0.1, 10.2.0.51], balance_peers: yes", "10.2.0.51"},
		"keepalived has chosen the host": {"addrs: [10.2.0.52], balance_peers: yes", "10.2.0.52"},
		"IPv6":                           {`addrs: ["fd02::53"], balance_peers: yes`, "fd02::53"},
	} {
		configure(tt.settings)
		out := h.mustCarom("check")
		require.Equal(t, tt.warnsOf != "", strings.Contains(out, "warning: "+warning+tt.warnsOf), "%s: %s", name, out)
	}

	configure("addrs: [10.2.0.51], balance_peers: yes")
	h.startRouter()
	h.awaitLine("doctor", warning+"10.2.0.51")
	h.follow("systemctl reload carom")
	configure("addrs: [10.2.0.52], balance_peers: yes")
	h.follow("systemctl reload carom")
	h.awaitLog(warning + "10.2.0.52")
	require.Equal(t, 1, strings.Count(h.router.Output(), warning+"10.2.0.51"), "the start warns, and a reload does not repeat that")
}

const virtualAddr = "192.0.2.100" // as in the guide

// readVirtualAddrFile returns the file in a folder that the recipe for a virtual address gives.
func readVirtualAddrFile(t *testing.T, folder string) (name, text string) {
	section := readSection(t, "../../../docs/MIGRATING.md", "Keeping a virtual address")
	file := regexp.MustCompile("(?m)^# " + folder + "/(.+)\n([^`]*)").FindStringSubmatch(section)
	require.NotNil(t, file, "the guide gives no file in %s, so a reboot undoes its recipe", folder)
	return file[1], file[2]
}

// applySysctlFile does what a boot does with the recipe's file in /etc/sysctl.d.
func (h *host) applySysctlFile() {
	name, text := readVirtualAddrFile(h.t, "/etc/sysctl.d")
	require.Equal(h.t, ".conf", filepath.Ext(name), "a boot reads no other files")
	path := filepath.Join(h.dir, name)
	require.NoError(h.t, os.WriteFile(path, []byte(text), 0o644))
	h.shell("sysctl -p " + path)
}

// startAddressUnit does what a boot does with the recipe's unit.
func (h *host) startAddressUnit() {
	name, text := readVirtualAddrFile(h.t, "/etc/systemd/system")
	commands := readRecipe(h.t, "../../../docs/MIGRATING.md", "Keeping a virtual address")
	require.Contains(h.t, commands, "systemctl enable --now "+name)
	require.Contains(h.t, text, "[Install]\nWantedBy=multi-user.target\n")
	for _, command := range regexp.MustCompile(`(?m)^ExecStart=(.*)`).FindAllStringSubmatch(text, -1) {
		h.shell(command[1])
	}
}

// A unit with the default dependencies starts after sysinit.target, and cloud-init makes that target wait for the network.
// If the network also waits for the unit, systemd breaks the cycle by leaving out one of the units.
func TestAddressUnitMakesNoCycle(t *testing.T) {
	_, text := readVirtualAddrFile(t, "/etc/systemd/system")
	require.Contains(t, text, "\nBefore=network-pre.target\n")
	require.Contains(t, text, "\nDefaultDependencies=no\n")
	require.Contains(t, text, "\nAfter=systemd-sysctl.service\n", "the sysctls must be set first")
}

// claimsVirtualAddr reports whether ARP leads the gateway to the host. The host may answer the gateway's request, or
// name the address in a request of its own.
func (s *site) claimsVirtualAddr(h *host) bool {
	s.gateway.shell("ip neigh flush all")
	h.shell("ip neigh flush all")
	send := func(from machine, source, to string) {
		require.NoError(s.t, from.Do(func() error {
			c, err := net.DialUDP("udp", &net.UDPAddr{IP: net.ParseIP(source)}, &net.UDPAddr{IP: net.ParseIP(to), Port: 9})
			if err != nil {
				return err
			}
			_, err = c.Write([]byte("?"))
			return errors.Join(err, c.Close())
		}))
	}
	send(h.machine, virtualAddr, s.gateway.Addr4().String())
	send(s.gateway, "", virtualAddr)
	var entry string
	await(s.t, "the gateway has resolved the address, or given up", func() (string, bool) {
		entry = s.gateway.shell("ip neigh show " + virtualAddr)
		return entry, strings.Contains(entry, "lladdr") || strings.Contains(entry, "FAILED")
	})
	return strings.Contains(entry, "lladdr")
}

// The hosts have just booted, so they have only what the guide's files give them.
func TestVirtualAddressAfterABoot(t *testing.T) {
	lab.Require(t)
	skip.Without(t, "sysctl")
	t.Parallel()
	s := newSite(t, 2, bpf)
	h1, h2 := s.host(1), s.host(2)
	s.gateway.shell("ip addr add 192.0.2.254/24 dev eth0; sysctl net.ipv4.neigh.eth0.mcast_solicit=1")
	h1.startAddressUnit()
	require.True(t, s.claimsVirtualAddr(h1), "control: without the sysctls, a host takes the address from keepalived's")

	h1.applySysctlFile()
	h2.applySysctlFile()
	h2.startAddressUnit()
	require.False(t, s.claimsVirtualAddr(h2))

	h1.shell("ip addr add " + virtualAddr + "/32 dev eth0") // as keepalived does
	h1.frontend = netip.MustParseAddr(virtualAddr)
	s.configureAll("interfaces", "[eth0]")
	s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: ["+virtualAddr+"], check: {fall: 1}}]")
	s.startServers()
	s.launchRouters()
	s.awaitRedirect(h1)
}

// With use_vmac, keepalived puts the address on a macvlan, where the clients' packets then arrive.
func TestDoctorNamesAnInterfaceThatIsOmitted(t *testing.T) {
	t.Parallel()
	logtest.Expect(t, "no reports from some peers")
	h := newLAN(t, "a").hosts[0]
	h.shell(`ip link add vrrp.51 link eth0 up type macvlan
		ip addr add 10.2.0.50/32 dev lo; ip addr add fd02::50/128 dev lo`)
	h.config["interfaces"] = "[eth0]"
	h.config["services"] = `[{name: web, port: 80, addrs: [10.2.0.1, 10.2.0.50, "fd02::50"]}]`
	const omitted = "interfaces omits"
	h.startRouter()
	h.awaitLine("status", "a, this host")
	require.NotContains(t, h.mustCarom("doctor"), omitted, "keepalived has chosen another host")

	h.shell("ip addr add 10.2.0.50/32 dev vrrp.51; ip addr add fd02::50/128 dev vrrp.51 nodad")
	h.awaitLine("doctor", "vrrp.51", "10.2.0.50", "fd02::50", omitted)
	h.mustCarom("doctor") // It is only a note.

	h.config["interfaces"] = "[eth0, vrrp.51]"
	h.follow("systemctl restart carom")
	h.awaitLine("status", "a, this host")
	require.NotContains(t, h.mustCarom("doctor"), omitted)
}
