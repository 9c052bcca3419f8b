package endtoend

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// These situations are about hosts without BPF, and about the choice of a datapath.
var datapathSituations = []situation{
	{
		// Clients of both families share a tunnel over IPv4. Before Linux 6.3, BPF cannot decapsulate IPv6 from it, so
		// those clients are served by their entry host.
		name: "mixed-tunnel", hosts: 2, noNAT: true, manual: true,
		arrange: func(s *site) {
			s.configureAll("services", `[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, "2001:db8:1::@"]}]`)
			s.configureAll("path", "tunnel")
		},
		play: func(s *site) {
			s.launchRouters()
			s.awaitRedirect(s.host(1))
			dialByIPv6(s)
			if s.datapath == bpf && !skip.HasLinux(6, 3) {
				time.Sleep(evaluationTime) // for the probes of IPv6
				require.Zero(s.t, s.countRedirects(s.host(1), 8, s.hold))
			} else {
				s.awaitRedirect(s.host(1))
			}
		},
	},
	{
		// All hosts leave the choice to carom, and only h3 may use BPF.
		name: "without-bpf", only: userspace,
		arrange: func(s *site) {
			s.host(3).useDatapath(bpf)
			s.configureAll("datapath", "auto")
		},
		play: func(s *site) {
			holdConnections(s)
			s.dialMany(s.host(3), 30, s.hold)
			if s.control {
				return
			}
			s.host(1).requireNoteOnBPF("lacks CAP_BPF, CAP_PERFMON")
			require.NotContains(s.t, s.host(3).router.Output(), bpfUnusable)
			for id, datapath := range map[string]string{"h1": userspace, "h2": userspace, "h3": bpf} {
				s.host(1).awaitLine("status", id+" ", " "+datapath+" ")
			}
		},
	},
	{name: "truthful-commands", hosts: 2, play: checkAllCommands},
	{
		// The routers are root only in user namespaces, as in rootless containers. They seem to have all capabilities.
		name: "user-namespace", hosts: 2, only: userspace,
		arrange: func(s *site) {
			s.configureAll("datapath", "auto")
			for _, h := range s.hosts {
				h.moveToUserNamespace()
			}
		},
		play: func(s *site) {
			restartUnderLoad(s)
			if !s.control {
				s.host(1).requireNoteOnBPF("")
				s.host(1).awaitLine("status", "h2 ", userspace)
			}
		},
	},
	{
		// h2's firewall lets packets leave only by the interfaces that it knows. BPF does not pass that chain.
		name: "firewall-blocks-tun", warns: []string{logtest.Blocked}, hosts: 2, only: userspace, manual: true, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(2).shell(`nft 'table inet filter { chain output { type filter hook output priority filter; policy drop; oifname { lo, eth0 } accept; }; }'`)
		},
		play: blockAndAdmitTUN,
	},
	{
		// The firewall's rules are saved, with carom's among them. They are loaded at the next boot, and by a reload.
		name: "saved-ruleset", warns: []string{"changed the nftables table"}, hosts: 2, only: userspace,
		arrange: func(s *site) {
			const at = `port: 80, addrs: [198.51.100.@, "2001:db8:1::@"]`
			s.configureAll("services", "[{name: web, "+at+"}, {name: game, protocol: udp, "+at+"}]")
			s.filterInput("accept", "tcp dport 6379 drop")
		},
		play: saveAndLoadRulesets,
	},
	{name: "switch-datapath", warns: []string{"cannot move to"}, hosts: 2, manual: true, play: switchDatapath},
}

// requireOneWarning requires that one line of the router's log has a text, and that it is a warning with the other words.
func (h *host) requireOneWarning(text string, words ...string) {
	h.t.Helper()
	h.requireOneLine(text, append(words, "level=WARN")...)
}

// bpfUnusable is what a router says if it has chosen user space by itself.
const bpfUnusable = "the BPF datapath cannot be used"

// requireNoteOnBPF requires that the router's log and doctor say why the router lacks BPF, and that neither warns of it.
func (h *host) requireNoteOnBPF(reason string) {
	h.t.Helper()
	h.requireOneLine(bpfUnusable, "level=INFO", reason)
	h.awaitOutput("doctor", `note +datapath .*\n( +- .*\n)* +- .*`+h.Name()+`.*: `+bpfUnusable+`.*`+reason)
}

// requireOneLine requires that one line of the router's log has a text, and that it has the other words, too.
func (h *host) requireOneLine(text string, words ...string) {
	h.t.Helper()
	h.awaitLog(text)
	log := h.router.Output()
	require.Equal(h.t, 1, strings.Count(log, text), log)
	for line := range strings.Lines(log) {
		for _, word := range words {
			require.True(h.t, !strings.Contains(line, text) || strings.Contains(line, word), "%s lacks %s", line, word)
		}
	}
}

// checkAllCommands requires that flows, doctor and the metrics describe the held connections and the datapath.
func checkAllCommands(s *site) {
	holdConnections(s)
	if s.control {
		return
	}
	h1, h2, served := s.host(1), s.host(2), s.countHeld()
	s.awaitCounts()
	await(s.t, "flows lists each connection once, with its server", func() (string, bool) {
		out, _ := h2.carom("flows", "--json")
		return out, strings.Count(out, `"client"`) == len(s.held) && strings.Count(out, `"state":"established"`) == len(s.held) &&
			strings.Count(out, `"serving_host":"h2"`) == served["h2"]
	})
	await(s.t, "the doctor finds nothing", func() (string, bool) {
		out, status := h1.carom("doctor")
		require.Equal(s.t, s.datapath == bpf, strings.Contains(out, "BPF"), out)
		return out, status == 0
	})
	require.Equal(s.t, served["h2"], h1.readMetric(`carom_flows_decided_total{outcome="redirected",service="web"}`))
	require.Equal(s.t, served["h2"], h2.readMetric(`carom_flows_decided_total{outcome="in",service="web"}`))
	require.Greater(s.t, h1.readMetric(`carom_capture_packets_total{outcome="offloaded"}`), served["h2"])
	require.Zero(s.t, h1.readMetric("carom_capture_blocked"))
	for _, outcome := range []string{"local", "from-peers", "captured-syn", "fail-open"} { // only the BPF datapath counts these
		require.Equal(s.t, s.datapath == bpf, strings.Contains(h1.scrape(), `{outcome="`+outcome+`"}`), outcome)
	}
}

// moveToUserNamespace moves the host's interface, its server and its commands to a network namespace that belongs to
// a new user namespace.
func (h *host) moveToUserNamespace() {
	skip.Without(h.t, "nsenter")
	if out, status := h.execute(exec.Command(skip.Without(h.t, "unshare"), "--map-root-user", "--net", "true")); status != 0 {
		skip.Missing(h.t, fmt.Errorf("user namespaces cannot be made: %s", out))
	}
	file := filepath.Join(h.dir, "pid")
	h.shellInBackground("exec unshare --map-root-user --net sh -c 'echo $$ >" + file + "; exec sleep infinity'")
	var pid string
	await(h.t, "the namespaces exist", func() (string, bool) {
		text, _ := os.ReadFile(file)
		pid = strings.TrimSpace(string(text))
		return "", pid != ""
	})
	h.prefix, h.listen = "nsenter --user --net --preserve-credentials --target "+pid, ""
	h.shell("ip link set eth0 netns " + pid + "; " + h.prefix + h.fillIn(` sh -ec 'ip link set lo up; ip link set eth0 up
		ip addr add 198.51.100.@/24 brd + dev eth0; ip route add default via 198.51.100.254'`))

	ns, err := netns.GetFromPath("/proc/" + pid + "/ns/net")
	require.NoError(h.t, err)
	defer ns.Close()
	var ln net.Listener
	var socket net.PacketConn
	var opening sync.WaitGroup
	opening.Go(func() {
		runtime.LockOSThread() // for good: the thread ends with this goroutine
		if err = netns.Set(ns); err == nil {
			ln, err = net.Listen("tcp4", ":80")
		}
		if err == nil {
			socket, err = net.ListenPacket("udp4", ":80")
		}
	})
	opening.Wait()
	require.NoError(h.t, err)
	h.serve(h.Name(), ln, socket)
}

// blockAndAdmitTUN starts with h2's TUN blocked, follows the advice, and then undoes that.
func blockAndAdmitTUN(s *site) {
	h1, h2 := s.host(1), s.host(2)
	const symptom, advice = "no packets reach the router", `oifname "carom0" accept`
	requireNoRedirects := func() {
		if !s.control {
			h2.awaitLine("doctor", "h2", symptom, advice)
			h1.awaitLine("status", "h2", "no packets reach its router")
			require.Equal(s.t, 1, h2.readMetric("carom_capture_blocked"))
		}
		for _, h := range s.hosts {
			require.Zero(s.t, s.countRedirects(h, 20, s.hold))
		}
	}
	s.launchRouters()
	requireNoRedirects()
	if !s.control {
		h2.requireOneWarning(symptom, strings.ReplaceAll(advice, `"`, `\"`))
	}

	h2.shell("nft 'add rule inet filter output " + advice + "'")
	for _, h := range s.hosts {
		s.awaitRedirect(h)
		s.dialMany(h, 20, s.hold)
	}
	s.exchangeOnAll()

	s.closeHeld((*connection).needsCarom)
	// h2 may not see these connections end, and would then drop a SYN from one of their ports.
	s.client.shell("echo 20000 29999 >/proc/sys/net/ipv4/ip_local_port_range")
	h2.shell("nft 'flush chain inet filter output; add rule inet filter output oifname { lo, eth0 } accept'")
	requireNoRedirects()
}

func saveAndLoadRulesets(s *site) {
	holdConnections(s)
	dialByIPv6(s)
	s.dialMany(s.host(2), 30, s.hold)
	s.underLoad(func() {
		for _, h := range s.hosts {
			saved := h.shell("cd " + h.dir + "; { echo flush ruleset; nft list ruleset; } >nftables.conf; cat nftables.conf")
			require.Equal(s.t, !s.control, strings.Contains(saved, "table ip6 carom"))
			require.Equal(s.t, !s.control, strings.Contains(saved, "203.0.113.10 . 198.51.100."), "whether it has flows")
			// At boot, the rules are loaded before any interface exists.
			require.Contains(s.t, h.shell("unshare --net sh -ec 'nft -f "+h.dir+"/nftables.conf; nft list ruleset'"), "tcp dport 6379 drop")
		}
	})
	holdConnections(s) // these are not in the files
	// A connection that has a packet under way while the tables are replaced is reset.
	for _, h := range s.hosts {
		await(s.t, "the client has sent its delayed ACKs", func() (string, bool) {
			unacknowledged := h.shell("ss -Htn state established sport = :80 | awk '$2 > 0'")
			return unacknowledged, unacknowledged == ""
		})
	}
	for _, h := range s.hosts {
		h.shell("nft -f " + h.dir + "/nftables.conf")
		if !s.control {
			await(s.t, "the router has recreated its tables", func() (string, bool) { return "", strings.Contains(h.router.Output(), "was recreated") })
		}
		require.Contains(s.t, h.shell("nft list table ip filter"), "tcp dport 6379 drop")
	}
	s.exchangeOnAll()
	s.holdAtEach(30)
}

// switchDatapath kills h1's router, and starts one with the other datapath. The host must then be as if it had
// never had the first. Its redirected connections end, and the log says so.
func switchDatapath(s *site) {
	h1, other := s.host(1), otherDatapath[s.datapath]
	before := h1.describeKernel()
	s.startRouters()
	holdConnections(s)
	h1.useDatapath(other)
	if !s.control {
		checked := h1.requireStatus(5, "check")
		require.Contains(s.t, checked, "cannot move to another datapath", "a check warns while there is still time")
	}
	h1.stopRouter(unix.SIGKILL)
	s.startRouters()
	s.closeHeld((*connection).isRedirected)
	if !s.control {
		h1.requireOneWarning("cannot move to another datapath")
		require.Equal(s.t, other == bpf, h1.listPins() != "")
		require.Equal(s.t, other == userspace, strings.Contains(h1.describeKernel(), "mirred"))
		require.Equal(s.t, other == userspace, strings.Contains(h1.describeKernel(), "table ip carom"))
	}
	s.holdAtEach(30)
	s.exchangeOnAll()
	s.closeHeld((*connection).needsCarom)
	s.stopRouters(unix.SIGTERM)
	h1.mustCarom("remove", "--force")
	require.Equal(s.t, before, h1.describeKernel())
}
