//go:build kernels

package endtoend

import (
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/capture"
	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// h1 is a guest with Linux's own driver for a card, and with that driver's default offloads. Its peer h2 has a veth.
// Unlike a veth, a card leaves headers in pages, and may merge segments by itself (LRO).
//
// Only ".ci/kernels drivers" runs this test, and not in a guest. It names the script in CAROM_BOOT, and the card in CARDS.
func TestRealDriver(t *testing.T) {
	logtest.Expect(t, logtest.Outage, logtest.Hazards, "event=configuration-weak")
	logtest.Expect(t, "last router", "its address is not usable") // The routers change their addresses and datapaths.
	s := newSite(t, 2, bpf)
	h1, h2 := s.host(1), s.host(2)
	s.configureAll("takeover", "no") // or each router would take the other's address between two runs
	s.configureAll("services", webAndGameOnBoth)
	h2.startServer(h2.Name(), h2.listen)
	g := s.bootGuest(h1)

	s.control = true
	s.transferAll()
	require.NotZero(t, g.countFrames("merged"), "the card gets no merged segments")
	s.control = false
	for _, datapath := range datapaths {
		s.configureAll("datapath", datapath)
		s.configureAll("addr", "198.51.100.@")
		s.configureAll("peers", "[198.51.100.1, 198.51.100.2]")
		for _, path := range []string{"link", "tunnel", "tunnel-and-back"} {
			s.transferBy(path, g)
		}
		s.configureAll("addr", `"2001:db8:1::@"`)
		s.configureAll("peers", `["2001:db8:1::1", "2001:db8:1::2"]`)
		s.transferBy("tunnel-and-back", g) // It covers both directions of a tunnel over IPv6.
	}
	logtest.Check(t, g.shell("cat /run/log"))
}

// transferBy starts both routers in a forwarding mode, calls transferAll, and kills them.
func (s *site) transferBy(path string, g *guest) {
	h2 := s.host(2)
	s.t.Logf("%s by %s, to %s", g.config["datapath"], path, g.config["addr"])
	s.configureAll("path", path)
	g.shell(fmt.Sprintf(`echo '%s' >/run/carom.yaml
		$CAROM_COMMAND run --config /run/carom.yaml >>/run/log 2>&1 & echo $! >/run/pid`, g.formatConfig()))
	h2.startRouter()
	h2.awaitLine("status", "Paths between hosts: 8 by "+path+".") // for each host, service and family

	s.transferAll()
	require.Zero(s.t, g.countFrames("astray"), "frames to the MAC address 0")

	g.shell("kill -KILL $(cat /run/pid)")
	h2.stopRouter(unix.SIGKILL)
}

// transferAll sends long packets to each host and back, by TCP and UDP and in both families. With routers, the other host
// must serve them. So each host is the entry host of some, and the serving host of others.
func (s *site) transferAll() {
	for _, h := range s.hosts {
		for _, h.frontend = range h.Addrs() {
			s.transferByTCP(h)
			s.transferByUDP(h)
		}
	}
}

// transferByTCP also counts retransmissions. If only merged segments are lost, a transfer crawls, but may still end in time.
func (s *site) transferByTCP(to *host) {
	const exchanges, size = 4, 100_000
	const segments = exchanges * size / 1400
	c := s.dialRedirected("tcp", to)
	defer c.Close()
	for range exchanges {
		require.NoError(s.t, c.exchangeBytes(size), "TCP to %v", to.frontend)
		require.Less(s.t, int(c.countRetransmits(s.t)), segments/4, "retransmissions to %v", to.frontend)
	}
}

// transferByUDP sends datagrams that just fit the client's link, but not the tunnel, and one of several fragments.
func (s *site) transferByUDP(to *host) {
	c := s.dialRedirected("udp", to)
	defer c.Close()
	for _, size := range []int{1400, 1450, 3000} {
		require.NoError(s.t, c.exchangeBytes(size), "%d bytes by UDP to %v", size, to.frontend)
	}
}

// dialRedirected dials a host until a peer serves, or only once in the control. No connection may fail.
func (s *site) dialRedirected(network string, to *host) (c *connection) {
	await(s.t, to.Name()+" redirects "+network, func() (string, bool) {
		for range len(s.hosts) { // they take turns
			c = s.mustDialBy(network, to)
			if s.control || c.isRedirected() {
				return "", true
			}
			c.Close()
		}
		return "", false
	})
	return c
}

// A guest runs in qemu, and has taken the addresses of a host. That host's namespace is now its hypervisor.
type guest struct {
	*host
	operator machine // where its scripts come from
}

// shellPort is where a guest takes scripts.
const shellPort = 81

// bootGuest replaces a host by a guest, and returns when that serves.
//
// The hypervisor cuts all packets and completes their checksums, as a wire does. Then it merges them again where GRO
// can. Without that, every packet would have a partial checksum, and virtio-net would copy all of its headers out of the page.
func (s *site) bootGuest(h *host) *guest {
	skip.Without(s.t, "ethtool")
	h.config["pin"] = "/sys/fs/bpf/carom"
	h.config["socket"] = "/run/carom/socket"
	h.shell(`ip addr flush dev eth0
		sysctl -qew net.ipv6.conf.all.disable_ipv6=1 net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0
		ip link add cutter type veth peer name merger; ethtool -K cutter tx off; ethtool -K merger gro on
		ip tuntap add tap0 mode tap vnet_hdr
		for bridge in outer inner; do ip link add $bridge up type bridge mcast_snooping 0; done
		for port in eth0 cutter; do ip link set $port master outer up; done
		for port in merger tap0; do ip link set $port master inner up; done
		nft 'table netdev frames { counter merged {}; counter astray {}
			chain in { type filter hook ingress device merger priority 0; meta length > 1500 counter name merged; }
			chain out { type filter hook ingress device tap0 priority 0; ether daddr 00:00:00:00:00:00 counter name astray; }; }'`)

	self, err := os.Executable()
	require.NoError(s.t, err)
	boot := append(strings.Fields(os.Getenv("CAROM_BOOT")), self, "-test.run=^TestGuestOfRealDriver$")
	qemu := h.SpawnForTest(s.t, exec.Command("env", append([]string{"TAP=tap0"}, boot...)...))
	s.t.Cleanup(func() {
		_ = qemu.Stop(unix.SIGTERM, waitLimit) // so that the script removes its files
		if s.t.Failed() {
			s.t.Logf("the console of the guest:\n%s", qemu.Output())
		}
	})
	for !strings.Contains(qemu.Output(), guestIsReady) { // LIMIT ends a guest that hangs
		time.Sleep(pollInterval)
		require.False(s.t, qemu.HasEnded(), "the guest has ended")
	}
	g := &guest{host: h, operator: s.gateway}
	s.t.Cleanup(func() {
		if s.t.Failed() {
			log, _ := g.run("cat /run/log")
			s.t.Logf("the log of %s:\n%s", h.Name(), log)
		}
	})
	return g
}

// shell runs a script in the guest, which must succeed, and returns its output.
func (g *guest) shell(script string) string {
	g.t.Helper()
	out, err := g.run(script)
	require.NoError(g.t, err, script)
	return out
}

func (g *guest) run(script string) (string, error) {
	return g.operator.get(fmt.Sprintf("http://%v:%d/?script=%s", g.Addr4(), shellPort, url.QueryEscape(script)))
}

// countFrames returns one of the hypervisor's counters.
func (g *guest) countFrames(counter string) int {
	return g.host.readCounter("counter netdev frames " + counter)
}

const guestIsReady = "the guest is ready"

// This is h1 of TestRealDriver. It serves, and runs scripts, until qemu ends.
func TestGuestOfRealDriver(t *testing.T) {
	out, err := exec.Command("sh", "-ec", `modprobe -a virtio_net vmxnet3; ip link set eth0 up
		ip addr add 198.51.100.1/24 brd + dev eth0; ip addr add 2001:db8:1::1/64 dev eth0 nodad
		ip route add default via 198.51.100.254; ip route add default via 2001:db8:1::254`).CombinedOutput()
	require.NoError(t, err, "%s", out)
	ln, err := net.Listen("tcp", ":80")
	require.NoError(t, err)
	socket, err := net.ListenPacket("udp", ":80")
	require.NoError(t, err)
	machine{t: t}.serve("h1", ln, socket)
	scripts, err := net.Listen("tcp", fmt.Sprint(":", shellPort))
	require.NoError(t, err)
	fmt.Println(guestIsReady)
	require.NoError(t, http.Serve(scripts, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		out, err := exec.Command("sh", "-ec", r.FormValue("script")).CombinedOutput()
		if err != nil {
			w.WriteHeader(http.StatusInternalServerError)
		}
		_, _ = w.Write(out)
	})))
}

// vmxnet3 has LRO on by default. A dry run turns it off for good, and so does a bare engine, while "carom check" does not.
func TestGuestLRO(t *testing.T) {
	skip.Without(t, "ethtool")
	logtest.Expect(t, logtest.ServerDown)
	require.NoError(t, exec.Command("modprobe", "vmxnet3").Run())
	h := newSite(t, 1, userspace).host(1) // it starts faster
	h.config["services"] = "[{name: web, port: 80, policy: stay}]"
	card := h.takeCard("vmxnet3")
	isOn := func() bool { return strings.Contains(h.shell("ethtool -k "+card), "large-receive-offload: on") }
	h.moveAddress(card)

	h.mustCarom("check")
	require.True(t, isOn())
	h.startRouter()
	require.False(t, isOn())
	h.requireOneLine("(LRO) is now off", "level=INFO", card)
	h.shell("ethtool -K " + card + " lro on")
	await(t, "the router overrules the operator", func() (string, bool) { return "", !isOn() })
	h.stopRouter(unix.SIGTERM)
	h.mustCarom("remove", "--force")
	require.False(t, isOn())

	h.shell(fmt.Sprintf(`ip addr flush dev %[1]s; ip link set %[1]s down; ethtool -K %[1]s lro on
		ip link add bond0 type bond; ip link set %[1]s master bond0; ip link set bond0 up
		ip link add net0 link bond0 type macvlan`, card))
	h.moveAddress("net0")
	require.True(t, isOn())
	require.NoError(t, h.Do(func() error {
		device, err := tun.Open("bare0")
		if err != nil {
			return err
		}
		services := []dpr.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{h.Addr4()}}}
		stack, err := capture.Open(capture.Config{TUN: device, Name: device.Name, Services: services, Logger: logtest.New(t, h.Name()).Logger()})
		if err != nil {
			return err
		}
		return stack.Close()
	}))
	require.False(t, isOn(), "below a macvlan on a bond")
}
