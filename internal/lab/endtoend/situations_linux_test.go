package endtoend

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A situation is something that users meet. Only its name is required.
type situation struct {
	name         string
	hosts        int         // the default is 3
	only         string      // the datapath, if the situation is about one; the default is both
	noNAT        bool        // the machine nat only routes, so the kernel need not track connections
	manual       bool        // play starts the routers
	heavy        bool        // it keeps the processors busy, or needs them in time, so it runs alone
	needsRouters bool        // play makes no sense without them, so the control only sets the site up
	services     string      // those of all hosts, with @ for a host's number; the default is web at port 80
	warns        []string    // parts of the warnings that routers may log; any other fails the test
	arrange      func(*site) // prepares machines and configurations, before servers and routers start
	play         func(*site) // what happens then; by default the client holds 30 connections to h1
}

var situations = []situation{
	{name: "plain", arrange: (*site).useDefaultTables},
	{name: "restart", hosts: 2, play: restartUnderLoad},
	ownDatagrams,
	ownDatagramsAlone,
	olderStream,
	movingAddress,
	lateFollower,
	sharedAddress,
	{
		// Each host is the next hop of a route, as with Calico or flannel's host-gw.
		name: "pod-route",
		arrange: func(s *site) {
			s.shellOnAll("for n in 1 2 3; do [ $n = @ ] || ip route add 10.244.$n.0/24 via 198.51.100.$n; done")
		},
	},
	{
		// h1 has half a million routes, as beside a BGP daemon, and they change all the time.
		name: "many-routes", heavy: true,
		arrange: func(s *site) {
			s.useDefaultTables()
			routes := map[bool]string{false: "500000", true: "50000"}[s.control] // they matter only to a router
			s.host(1).shell(`awk 'BEGIN {for (i = 0; i < ` + routes + `; i++)
				printf "route add %d.%d.%d.0/24 via 198.51.100.254\n", 20 + int(i / 65536), int(i / 256) % 256, i % 256}' | ip -batch -`)
			s.host(1).shellInBackground("while :; do for do in add del; do ip route $do 30.0.0.0/24 via 198.51.100.254; sleep .1; done; done")
		},
		play: func(s *site) {
			holdConnections(s)
			if !s.control {
				require.Less(s.t, s.host(1).readPeakMemory(), 150, "the most memory that the router has taken, in MB")
			}
		},
	},
	{
		// Behind NAT, a port that is in TIME_WAIT at a server is soon used by a machine with another clock.
		// The client changes its clock and changes it back, so one of the two steps goes backwards.
		name: "clocks", hosts: 2,
		arrange: func(s *site) {
			s.host(1).config["weight"] = "0"
			s.client.shell("echo 40000 40007 >/proc/sys/net/ipv4/ip_local_port_range")
		},
		play: func(s *site) {
			var dialling time.Duration
			for _, clock := range []string{"1", "2", "1"} {
				require.NoError(s.t, s.client.SetSysctl("net.ipv4.tcp_timestamps", clock))
				began := time.Now()
				s.dialMany(s.host(1), 8, (*connection).closeByServer)
				dialling += time.Since(began)
				s.host(1).awaitNoFlows()
			}
			if !s.control {
				require.LessOrEqual(s.t, s.host(1).readMetric("carom_connections_relayed_total"), int(dialling/time.Second),
					"only a client that has waited a second for its reply needs a relay")
			}
		},
	},
	{
		// pin names the whole BPF file system, where other programs keep their maps, too.
		name: "shared-pin-folder", hosts: 2, only: bpf,
		arrange: func(s *site) {
			s.host(1).config["pin"] = filepath.Join(s.host(1).dir, "bpf")
			s.host(1).pinForeignMaps("tc/globals/firewall", "cilium/maps/peers", "counters")
		},
		play: func(s *site) {
			holdConnections(s)
			s.held = nil // those that were redirected end with the removal
			s.stopRouters(unix.SIGTERM)
			if !s.control {
				s.host(1).mustCarom("remove", "--force")
			}
			pins := s.host(1).shell("cd " + s.host(1).config["pin"] + "; find . -type f ! -name '*.debug' | sort")
			require.Equal(s.t, "./cilium/maps/peers\n./counters\n./tc/globals/firewall\n", pins)
		},
	},
	{
		// An operator checks the configuration of a running router, as before a restart.
		name: "check-beside-router", hosts: 2,
		play: func(s *site) {
			holdConnections(s)
			s.underLoad(func() {
				for _, h := range s.hosts {
					before := h.describeSetup()
					h.mustCarom("check")
					require.Equal(s.t, before, h.describeSetup())
				}
			})
			s.dialMany(s.host(2), 30, s.hold)
		},
	},
}

func allSituations() []situation {
	return slices.Concat(limitSituations, distanceSituations, hostSituations, hostileSituations, persistenceSituations,
		restartSituations, takeoverSituations, attackSituations, handshakeSituations, healthSituations, guessSituations,
		balanceSituations, machineSituations, deploySituations, addressSituations, collisionSituations, mtuSituations,
		situations, stateSituations, keySituations, datapathSituations, serverSituations, applicationSituations,
		firewallSituations, firewallCheckSituations, insideSituations, networkSituations, cookieSituations)
}

func TestSituations(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	for _, row := range allSituations() {
		if !row.heavy {
			t.Run(row.name, func(t *testing.T) {
				t.Parallel()
				row.playVariants(t)
			})
		}
	}
}

func TestHeavySituations(t *testing.T) {
	lab.Require(t)
	lab.Alone(t)
	for _, row := range allSituations() {
		if row.heavy {
			row.run(t)
		}
	}
}

func (row situation) datapaths() []string {
	if row.only != "" {
		return []string{row.only}
	}
	return datapaths
}

// run plays the situation's variants in a subtest.
func (row situation) run(t *testing.T) { t.Run(row.name, row.playVariants) }

// runAs plays one variant of the situation in a subtest.
func (row situation) runAs(t *testing.T, name string) { t.Run(row.name+"/"+name, row.variant(name)) }

// playVariants plays the situation without routers, and then with each datapath.
func (row situation) playVariants(t *testing.T) {
	if !t.Run("control", row.variant("control")) {
		return // the rest would say nothing about carom
	}
	for _, datapath := range skip.Variants(t, row.datapaths()...) {
		t.Run(datapath, row.variant(datapath))
	}
}

// variant returns a test that plays the situation as the control or with a datapath.
func (row situation) variant(name string) func(*testing.T) {
	return func(t *testing.T) {
		control, datapath := name == "control", name
		if control {
			datapath = row.datapaths()[0] // for "carom check"
		}
		s := newSite(t, cmp.Or(row.hosts, 3), datapath)
		s.control = control
		logtest.Expect(t, row.warns...)
		if !row.noNAT {
			s.nat.shell("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }; }'")
		}
		s.addBystanders()
		if row.services != "" {
			s.configureAll("services", row.services)
		}
		if row.arrange != nil {
			row.arrange(s)
		}
		for _, h := range s.hosts {
			if h.listen != "" {
				h.backend.startServer(h.Name(), h.listen)
			}
		}
		if !row.manual {
			s.startRouters()
		}
		if row.play == nil {
			holdConnections(s)
		} else if !control || !row.needsRouters {
			row.play(s)
		}
		s.exchangeOnAll()
		s.stopRouters(unix.SIGTERM)
	}
}

// Services for situations that need more than the default. With the policy rr peers get their share
// whatever the counts are.
const (
	webRoundRobin = "[{name: web, port: 80, policy: rr}]"
	webAndGame    = "[{name: web, port: 80}, {name: game, protocol: udp, port: 80}]"
)

func holdConnections(s *site) { s.dialMany(s.host(1), 30, s.hold) }

// restartUnderLoad stops and starts all routers, and then kills and starts them. Each host redirects to
// the other before, and new connections are redirected again afterwards.
func restartUnderLoad(s *site) {
	s.holdAtEach(20)
	for _, signal := range []unix.Signal{unix.SIGTERM, unix.SIGKILL} {
		s.underLoad(func() {
			s.stopRouters(signal)
			time.Sleep(time.Second) // so that each connection is used while no router runs
			s.startRouters()
		})
	}
	holdConnections(s)
}

// awaitNoFlows waits until the router, if there is one, has forgotten all connections.
func (h *host) awaitNoFlows() {
	if h.router != nil {
		h.awaitAbsence("flows", "web")
	}
}

// pinForeignMaps pins maps in the host's BPF file system, as other programs do.
func (h *host) pinForeignMaps(names ...string) {
	for _, name := range names {
		path := filepath.Join(h.dir, "bpf", name)
		m, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1})
		require.NoError(h.t, err)
		require.NoError(h.t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(h.t, m.Pin(path))
		require.NoError(h.t, m.Close())
	}
}

// readPeakMemory returns the most memory that the router has ever had.
func (h *host) readPeakMemory() (megabytes int) {
	line := h.shell(fmt.Sprintf("grep VmHWM /proc/%d/status", h.router.Cmd.Process.Pid))
	kilobytes, err := strconv.Atoi(regexp.MustCompile(`\d+`).FindString(line))
	require.NoError(h.t, err)
	return kilobytes / 1024
}
