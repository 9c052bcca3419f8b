//go:build kernels

package endtoend

import (
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// The tests in this file load kernel modules and take network cards, so only .ci/kernels runs them, in
// its guests.

// asInTheUnit runs a command with the user's rights and capabilities of carom.service.
const asInTheUnit = "setpriv --reuid=65534 --regid=65534 --clear-groups --no-new-privs" +
	" --bounding-set=-all," + capabilities + " --inh-caps=" + capabilities + " --ambient-caps=" + capabilities

const capabilities = "+net_admin,+net_raw,+bpf,+perfmon"

// Routers work with and without the module nf_conntrack, as root and with the rights of carom.service.
func TestGuestStarts(t *testing.T) {
	const ban = "/run/modprobe.d/carom.conf" // a router's first query would load the module
	require.NoError(t, os.MkdirAll(filepath.Dir(ban), 0o755))
	require.NoError(t, os.WriteFile(ban, []byte("install nf_conntrack /bin/false\n"), 0o644))
	restart := killUnderLoad
	if !skip.HasLinux(6, 2) { // the second situation has a clean stop on the others
		restart = restartUnderLoad
	}
	situation{name: "root-without-conntrack", hosts: 2, only: bpf, noNAT: true, arrange: (*site).useDefaultTables, play: restart}.run(t)
	require.NoDirExists(t, "/sys/module/nf_conntrack", "it was loaded too early")
	require.NoError(t, os.Remove(ban))

	// The host has no socket for a container's connection, and with these rights BPF cannot ask the module.
	// Still h1 must not take its own connections for those of the peer that has left.
	situation{
		name: "unit-with-containers", hosts: 2, only: bpf,
		arrange: func(s *site) {
			s.useContainers()
			s.shellOnAll(firewall)
			for _, h := range s.hosts {
				h.prefix = asInTheUnit
			}
		},
		play: func(s *site) {
			s.dialMany(s.host(1), 20, s.hold)
			if !s.control {
				s.host(2).stopRouter(unix.SIGTERM)
				s.awaitLog("a host has left")
			}
			s.underLoad(func() { time.Sleep(2 * time.Second) })
			s.startRouters()
			s.dialMany(s.host(2), 30, s.hold)
		},
	}.run(t)
}

// Routers in user space redirect for both families, and their connections survive a restart. There is no control,
// since other tests have one.
func TestGuestUserspace(t *testing.T) {
	situation{
		name: "restart", hosts: 2, noNAT: true,
		services: `[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, "2001:db8:1::@"]}]`,
		play: func(s *site) {
			s.dialMany(s.host(1), 8, s.hold)
			dialByIPv6(s)
			killUnderLoad(s)
		},
	}.runAs(t, userspace)
}

// The entry host's firewall judges, also while many clients come at once. Without the module that this needs, the router
// starts, redirects nothing, and says why.
func TestGuestFirewall(t *testing.T) {
	const ban = "/run/modprobe.d/carom.conf"
	require.NoError(t, os.MkdirAll(filepath.Dir(ban), 0o755))
	require.NoError(t, os.WriteFile(ban, []byte("install nfnetlink_log /bin/false\n"), 0o644))
	usable := datapaths
	if !skip.HasLinux(6, 1) {
		usable = []string{userspace}
	}
	situation{
		name: "without-module", hosts: 2, noNAT: true, warns: []string{"cannot ask its firewall"}, services: webRoundRobin,
		arrange: func(s *site) {
			s.banStranger("input", "drop")
		},
		play: func(s *site) {
			s.awaitRedirect(s.host(2))
			require.Zero(s.t, s.countRedirects(s.host(1), 8, s.hold))
			s.host(1).awaitLine("doctor", "nfnetlink_log")

			require.NoError(t, os.Remove(ban))
			s.awaitRedirect(s.host(1))
		},
	}.runAs(t, usable[0])

	loaded := firewallCheckSituation("loaded", func(s *site) { s.banStranger("input", "drop") }, func(s *site) {
		require.Positive(s.t, s.dialAtOnce(s.host(1), 100))
	})
	for _, datapath := range usable {
		loaded.runAs(t, datapath)
	}
}

// On a kernel that refuses the BPF programs, "auto" chooses user space. The log and "carom check" say what BPF needs.
func TestGuestOldKernel(t *testing.T) {
	const advice = "BPF needs Linux 6.1 or later"
	situation{
		name: "auto", hosts: 2, noNAT: true, services: webRoundRobin,
		arrange: func(s *site) {
			s.configureAll("datapath", "auto")
			for _, h := range s.hosts {
				h.prefix = "" // with all of root's rights, only the kernel stands in the way
			}
		},
		play: func(s *site) {
			h := s.host(1)
			h.requireOneLine(bpfUnusable, "level=INFO", advice)
			s.dialMany(h, 8, s.hold)

			idle := newSite(s.t, 1, userspace).host(1)
			idle.prefix = ""
			idle.config["datapath"] = "auto"
			checked, _ := idle.carom("check")
			require.Contains(s.t, checked, advice)
		},
	}.runAs(t, userspace)
}

// A host with each datapath redirects to the other. That is all that is run on arm64.
func TestGuestBothDatapaths(t *testing.T) {
	situation{
		name: "mixed", hosts: 2, noNAT: true, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(2).useDatapath(userspace)
		},
		play: func(s *site) {
			s.holdAtEach(8)
		},
	}.runAs(t, bpf)
}

// A flowtable has the connections to containers, and the kernel then leaves their TCP states out of its responses.
// Idle connections outlast the lookups of their sockets.
func TestGuestFlowtable(t *testing.T) {
	const untilLookedUp = 45 * time.Second
	const everything = "meta l4proto tcp flow add @fast"
	// In user space no packet may skip the hooks. A flowtable on lo gets none, but still marks the entries as offloaded.
	for _, row := range []struct{ datapath, devices, rule string }{
		{bpf, "eth0, docker0", everything},
		{userspace, "lo", "meta l4proto tcp ct original proto-dst != 443 flow add @fast"},
	} {
		situation{
			name: "idle", hosts: 2, noNAT: true,
			arrange: func(s *site) { useFlowtable(s, row.devices, row.rule) },
			play: func(s *site) {
				s.dialMany(s.host(1), 8, s.hold)
				s.exchangeOnAll()
				time.Sleep(untilLookedUp)
				require.Contains(s.t, s.host(2).shell("cat /proc/net/nf_conntrack"), "[OFFLOAD]")
				s.exchangeOnAll()
			},
		}.runAs(t, row.datapath)
	}

	situation{
		name: "not-exempt", hosts: 2, noNAT: true, manual: true,
		warns:   []string{"flow add", "table-full"},
		arrange: func(s *site) { useFlowtable(s, "eth0, docker0", everything) },
		play: func(s *site) {
			h1, h2 := s.host(1), s.host(2)
			h1.shell("nft delete table inet shortcut")
			require.Contains(s.t, h2.mustCarom("check"), "flow add")
			s.launchRouters()
			s.awaitRedirect(h2) // It still passes clients on.
			h1.awaitLine("doctor", "h2", "takes no redirected clients")
			require.Zero(s.t, s.countRedirects(h1, 8, s.hold))
			s.exchangeOnAll()
			h2.shell("nft delete table inet shortcut")
			s.awaitRedirect(h1)
		},
	}.runAs(t, userspace)

	// The servers are on the hosts, and only another port leads to a container.
	situation{
		name: "unrelated", hosts: 2, noNAT: true, manual: true, services: webRoundRobin,
		warns: []string{"flow add", "table-full"},
		arrange: func(s *site) {
			for _, h := range s.hosts {
				h.shell(`nft 'table inet shortcut {
					flowtable fast { hook ingress priority 0; devices = { eth0 }; }
					chain pass { type filter hook forward priority 0; ` + everything + `; }
					chain publish { type nat hook prerouting priority dstnat; tcp dport 2222 dnat ip to 172.17.0.2:22; }
				}'`)
			}
		},
		play: func(s *site) {
			h1, h2 := s.host(1), s.host(2)
			require.NotContains(s.t, h2.mustCarom("check"), "flow add")
			s.launchRouters()
			s.awaitRedirect(h1)
			require.Positive(s.t, s.countRedirects(h1, 8, s.hold))
			s.exchangeOnAll()
			h2.shell("nft add rule inet shortcut publish tcp dport 80 dnat ip to 172.17.0.2")
			h1.awaitLine("doctor", "h2", "takes no redirected clients")
		},
	}.runAs(t, userspace)

	const exemption = "meta l4proto { tcp, udp } ct original proto-dst != { 80, 443 } flow add @fast" // as doctor advises
	situation{
		name: "exempt", hosts: 2, noNAT: true,
		arrange: func(s *site) { useFlowtable(s, "eth0, docker0", exemption) },
		play:    func(s *site) { s.dialMany(s.host(1), 8, s.hold) },
	}.runAs(t, userspace)
}

// useFlowtable puts the servers into containers, and gives each host a flowtable on some devices, which a rule fills.
func useFlowtable(s *site, devices, rule string) {
	s.configureAll("services", webRoundRobin)
	s.useContainers()
	for _, h := range s.hosts {
		h.shell(fmt.Sprintf(`nft 'table inet shortcut {
				flowtable fast { hook ingress priority 0; devices = { %s }; }
				chain pass { type filter hook forward priority 0; %s; }
			}'
			echo 600 >/proc/sys/net/netfilter/nf_flowtable_tcp_timeout`, devices, rule))
	}
}

// killUnderLoad is a cheap form of restartUnderLoad.
func killUnderLoad(s *site) {
	s.dialMany(s.host(1), 8, s.hold)
	s.underLoad(func() {
		s.stopRouters(unix.SIGKILL)
		s.exchangeWithoutRouters()
		s.startRouters()
	})
	s.dialMany(s.host(2), 8, s.hold)
}

// Hosts have their addresses on WireGuard's interfaces, by which clients arrive, too. These have no Ethernet
// headers, so routers fall back to user space although they may use BPF. WireGuard forbids foreign sources.
func TestGuestWireGuard(t *testing.T) {
	skip.Without(t, "wg")
	situation{
		name: "wireguard", hosts: 2, noNAT: true, services: webRoundRobin,
		arrange: func(s *site) {
			s.configureAll("datapath", "auto")
			s.configureAll("addr", "10.9.0.@")
			s.configureAll("peers", "[10.9.0.1, 10.9.0.2]")
			joinByWireGuard(s.gateway, s.host(1).machine, s.host(2).machine)
			for _, h := range s.hosts {
				h.prefix, h.frontend = "", netip.MustParseAddr(h.config["addr"])
				h.shell("ip route replace default dev wg0")
			}
		},
		play: func(s *site) {
			s.host(1).requireOneLine(bpfUnusable, "level=INFO", "wg0")
			s.host(1).awaitLine("status", "Paths between hosts", "by tunnel-and-back")
			s.dialMany(s.host(1), 8, s.hold)
			s.dialMany(s.host(2), 8, s.hold)
		},
	}.runAs(t, userspace)
}

// joinByWireGuard makes a mesh, in which each machine has the last byte of its address in 10.9.0.0/24. Only
// the gateway may send from other addresses.
func joinByWireGuard(gateway machine, hosts ...machine) {
	all := append(hosts, gateway)
	keys := make([]string, len(all))
	for i, m := range all {
		keys[i] = strings.TrimSpace(m.shell(fmt.Sprintf(`ip link add wg0 type wireguard; ip addr add 10.9.0.%d/24 dev wg0
			wg genkey | wg set wg0 listen-port 51820 private-key /dev/fd/0; ip link set wg0 up; wg show wg0 public-key`, m.Addr4().As4()[3])))
	}
	for _, m := range all {
		for i, peer := range all {
			allowed := fmt.Sprintf("10.9.0.%d/32", peer.Addr4().As4()[3])
			if peer == gateway {
				allowed = "0.0.0.0/0"
			}
			if peer != m {
				m.shell(fmt.Sprintf("wg set wg0 peer %s endpoint %v:51820 allowed-ips %s", keys[i], peer.Addr4(), allowed))
			}
		}
	}
}

// With br_netfilter a bridge tracks a packet before the router has translated it. A stateful firewall must
// not find the reply invalid.
func TestGuestFiltersOnBridge(t *testing.T) {
	require.NoError(t, exec.Command("modprobe", "br_netfilter").Run())
	situation{name: "br_netfilter", hosts: 2, only: bpf, arrange: func(s *site) {
		useBridges(s)
		s.shellOnAll("echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables; " + strings.ReplaceAll(firewall, "eth0", "br0"))
	}}.run(t)
}

// firewall has the rules of docs/SETUP.md.
const firewall = `nft 'table inet filter { chain input { type filter hook input priority filter; policy drop
	ct state established,related accept
	ct state invalid drop
	iifname "lo" accept
	meta l4proto { icmp, ipv6-icmp } accept
	iifname "eth0" tcp dport { 80, 6080 } accept
	iifname "eth0" udp dport { 6080, 6082 } accept
}; }'`

// On ipvlan a host cannot take over, and its log, "carom check" and "carom doctor" say so. On macvlan they do not.
func TestGuestIPVLAN(t *testing.T) {
	logtest.Expect(t, "is of type ipvlan", logtest.ServerDown)
	for _, kind := range []string{"ipvlan", "macvlan"} {
		h := newSite(t, 1, userspace).host(1) // it starts faster
		h.shell("ip link add net0 link eth0 type " + kind)
		h.moveAddress("net0")
		checked, _ := h.carom("check")
		r := h.spawnRouter()
		require.True(t, r.awaitStart(t))
		examined, _ := h.carom("doctor")
		for _, said := range []string{checked, r.Output(), examined} {
			require.Equal(t, kind == "ipvlan", strings.Contains(said, "cannot take over"), "%s: %s", kind, said)
		}
		r.stop(unix.SIGTERM)
	}
}

// The hosts' addresses are on other interfaces than the veth devices of all other tests.
func TestGuestInterfaces(t *testing.T) {
	for _, row := range []situation{
		{
			name: "cards",
			arrange: func(s *site) {
				drivers := []string{"virtio_net", "e1000e", "e1000"}
				s.gateway.shell("modprobe -a " + strings.Join(drivers, " ")) // all at once, so that the cards get different names
				for i, driver := range drivers {
					s.hosts[i].moveAddress(s.hosts[i].takeCard(driver))
				}
				s.gateway.moveAddress(s.gateway.takeCard("virtio_net"))
			},
		},
		{
			name: "bond", hosts: 2,
			arrange: func(s *site) {
				for _, h := range s.hosts {
					require.NoError(s.t, s.lab.AddPort(h.Host, 1, lab.Port{}))
					h.shell(`ip link add bond0 type bond mode active-backup miimon 100
						for port in eth0 eth1; do ip link set $port down; ip link set $port master bond0; done`)
					h.moveAddress("bond0")
				}
			},
			play: func(s *site) {
				holdConnections(s)
				s.underLoad(func() {
					for _, h := range s.hosts {
						h.awaitActivePort("eth0")
						require.NoError(s.t, s.lab.SetLink(h.Host, false))
						h.awaitActivePort("eth1")
						time.Sleep(time.Second) // so that each connection is used
					}
				})
				s.dialMany(s.host(2), 30, s.hold)
			},
		},
		{
			name: "vlan", hosts: 2,
			arrange: func(s *site) {
				for _, m := range []machine{s.gateway, s.host(1).machine, s.host(2).machine} {
					m.shell("ip link add vlan7 link eth0 type vlan id 7")
					m.moveAddress("vlan7")
				}
			},
		},
		{
			name: "address-on-dummy", hosts: 2, noNAT: true, play: admitOnlyTheClient,
			arrange: func(s *site) {
				s.shellOnAll("ip link add dummy0 up type dummy")
				routeFrontends(s, "dummy0")
			},
		},
	} {
		row.only = bpf // there is no time for both
		row.run(t)
	}
}

// takeCard moves one of the guest's network cards into the machine until the test ends, and returns its name.
func (m machine) takeCard(driver string) string {
	cards, err := filepath.Glob("/sys/bus/*/drivers/" + driver + "/*/net/*")
	require.NoError(m.t, err)
	require.NotEmpty(m.t, cards, "the guest has no card left for the driver %s: add one to CARDS", driver)
	card := filepath.Base(cards[0])
	name := strings.Replace(card, "eth", "card", 1) // machines have an eth0 of their own
	require.NoError(m.t, exec.Command("ip", "link", "set", card, "name", name).Run())
	require.NoError(m.t, exec.Command("ip", "link", "set", name, "netns", m.Namespace()).Run())
	m.t.Cleanup(func() { m.shell("ip link set " + name + " netns 1") })
	return name
}

func (h *host) awaitActivePort(name string) {
	await(h.t, "the bond uses "+name, func() (string, bool) {
		state := h.shell("ip -d link show bond0")
		return state, strings.Contains(state, "active_slave "+name)
	})
}
