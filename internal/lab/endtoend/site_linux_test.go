package endtoend

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A site is a cluster with its surroundings:
//
//	client ──────── nat ──────────── gateway ──────────── h1, h2, h3
//	192.168.1.10    203.0.113.10     198.51.100.254       198.51.100.1, .2, .3
//
// All interfaces are called eth0, but for those on the left of nat and gateway, which are called eth1. All
// have IPv6 addresses too, which nat does not translate.
type site struct {
	t                    *testing.T
	lab                  *lab.Lab
	control              bool   // no router runs
	datapath             string // that of all routers, unless a situation changes it
	client, nat, gateway machine
	hosts                []*host
	held                 []*connection
	request              string // what clients send first, if the servers are not ours
}

// A machine is a network namespace in which a test runs commands.
type machine struct {
	*lab.Host
	t *testing.T
}

// A host is a member of the cluster. A situation may change how its server and its router will start.
type host struct {
	machine
	number  int
	dir     string            // for its files; the folder bpf in it is a BPF file system
	config  map[string]string // the lines of its configuration, by key
	prefix  string            // a command that runs carom, such as setpriv with its arguments
	program string            // the path of another build of carom, which runs instead of this tree's
	router  *router           // nil while none runs
	strict  bool              // only root can read its configuration, and its router must not warn about that or about hazards

	frontend  netip.Addr   // the address that clients dial
	backend   machine      // where the server runs: on the host, or in a container
	frontends []netip.Addr // the addresses that offerBothProtocols has given its services
	listen    string       // the server's address; empty if the situation starts its own

	hasSparePorts bool // its configuration file gives each service one more port than config does
	getsPriority  bool // its next router does, since that is a restart
}

// waitLimit ends a wait that hangs; no result depends on it.
const waitLimit = time.Minute

// pollInterval is the pause between the tries of a wait. It is long, since many tries start a process.
const pollInterval = 400 * time.Millisecond

func newSite(t *testing.T, hosts int, datapath string) *site {
	t.Helper()
	lab.Require(t)
	skip.Without(t, "ip")
	skip.Without(t, "nft")
	l := lab.NewForTest(t)
	add := func(create func(string, ...lab.Port) (*lab.Host, error), name, via4, via6 string, ports ...lab.Port) machine {
		h, err := create(name, ports...)
		require.NoError(t, err)
		require.NoError(t, h.AddRoute(netip.MustParsePrefix("0.0.0.0/0"), netip.MustParseAddr(via4)))
		require.NoError(t, h.AddRoute(netip.MustParsePrefix("::/0"), netip.MustParseAddr(via6)))
		return machine{h, t}
	}
	s := &site{t: t, lab: l, datapath: datapath}
	s.client = add(l.AddHostWithPorts, "client", "192.168.1.1", "2001:db8:3::1", port("home", "192.168.1.10/24", "2001:db8:3::10/64"))
	s.nat = add(l.AddRouter, "nat", "203.0.113.1", "2001:db8:2::1",
		port("internet", "203.0.113.10/24", "2001:db8:2::10/64"), port("home", "192.168.1.1/24", "2001:db8:3::1/64"))
	s.gateway = add(l.AddRouter, "gateway", "203.0.113.10", "2001:db8:2::10",
		port(lab.LAN, "198.51.100.254/24", "2001:db8:1::254/64"), port("internet", "203.0.113.1/24", "2001:db8:2::1/64"))
	s.gateway.shell("ip route add blackhole 198.18.0.0/16") // for replies to forged packets
	for n := 1; n <= hosts; n++ {
		m := add(l.AddHostWithPorts, fmt.Sprint("h", n), "198.51.100.254", "2001:db8:1::254",
			port(lab.LAN, fmt.Sprintf("198.51.100.%d/24", n), fmt.Sprintf("2001:db8:1::%d/64", n)))
		s.hosts = append(s.hosts, newHost(m, n))
		s.host(n).useDatapath(datapath)
	}
	return s
}

// newLAN returns a site of only one network, for tests of the command itself. The hosts are 10.2.0.1, .2, .3, and the
// client is 10.2.0.101. None has a default route. The servers run, and the routers are configured for both address
// families and a short period.
func newLAN(t *testing.T, names ...string) *site {
	t.Helper()
	s := &site{t: t, lab: lab.NewForTest(t), datapath: bpf}
	skip.Without(t, "ip")
	add := func(name string, number int) machine {
		return addMachine(t, s.lab, name, port(lab.LAN, fmt.Sprintf("10.2.0.%d/24", number), fmt.Sprintf("fd02::%d/64", number)))
	}
	s.client = add("client", 101)
	for i, name := range names {
		h := newHost(add(name, i+1), i+1)
		h.strict = true
		require.NoError(t, os.Chmod(h.dir, 0o700))
		h.useDatapath(bpf)
		h.config["services"] = h.fillIn(webOnLAN)
		h.config["period"] = "250ms"
		h.startServer(name, h.listen)
		s.hosts = append(s.hosts, h)
	}
	return s
}

// newPair makes a test parallel, and returns a site of newLAN with the hosts a and b.
func newPair(t *testing.T) (s *site, a, b *host) {
	t.Parallel()
	s = newLAN(t, "a", "b")
	return s, s.host(1), s.host(2)
}

const (
	lanAddrs = `addrs: [10.2.0.@, "fd02::@"]`
	webOnLAN = "[{name: web, port: 80, " + lanAddrs + "}]"
)

func port(segment string, addrs ...string) lab.Port {
	p := lab.Port{Segment: segment}
	for _, addr := range addrs {
		p.Addrs = append(p.Addrs, netip.MustParsePrefix(addr))
	}
	return p
}

func newHost(m machine, number int) *host {
	t := m.t
	dir, err := os.MkdirTemp("", "carom") // t.TempDir is too long for a socket, and closed to other users
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })
	pins := filepath.Join(dir, "bpf")
	require.NoError(t, os.Chmod(dir, 0o777))
	require.NoError(t, os.Mkdir(pins, 0o755))
	require.NoError(t, lab.MountBPF(pins))
	t.Cleanup(func() { require.NoError(t, unix.Unmount(pins, unix.MNT_DETACH)) })
	return &host{machine: m, number: number, dir: dir, frontend: m.Addr4(), backend: m, listen: ":80", config: map[string]string{
		"id":        m.Name(),
		"addr":      m.Addr4().String(),
		"services":  "[{name: web, port: 80}]",
		"keys":      "[{id: 1, secret: 00112233445566778899aabbccddeeff}]",
		"max_flows": "16384", // small tables make a router cheap
		"pin":       filepath.Join(pins, "carom"),
		"socket":    filepath.Join(dir, "run", "socket"),
	}}
}

// The datapaths. Tests ask for them by name, since a fallback would hide faults.
const (
	bpf       = "bpf"
	userspace = "userspace"
)

var datapaths = []string{bpf, userspace}

var otherDatapath = map[string]string{bpf: userspace, userspace: bpf}

// withoutBPF runs a command with the only capabilities that the datapath in user space needs.
const withoutBPF = "setpriv --bounding-set=-all,+net_admin,+net_raw --inh-caps=-all"

// useDatapath sets the datapath of the host's next router, and the capabilities that go with it.
func (h *host) useDatapath(name string) {
	h.config["datapath"], h.prefix = name, map[string]string{userspace: withoutBPF}[name]
}

// useDefaultTables gives the routers tables of the size that users have.
func (s *site) useDefaultTables() {
	for _, h := range s.hosts {
		delete(h.config, "max_flows")
	}
}

// addPrivateNetwork connects the hosts by a second network: they are 10.0.0.1, .2, .3 on eth1.
func (s *site) addPrivateNetwork() {
	for _, h := range s.hosts {
		require.NoError(s.t, s.lab.AddPort(h.Host, 1, port("private", h.fillIn("10.0.0.@/24"))))
	}
}

// addMachine adds a machine that has no routes, and is not in the cluster.
func addMachine(t *testing.T, l *lab.Lab, name string, ports ...lab.Port) machine {
	h, err := l.AddHostWithPorts(name, ports...)
	require.NoError(t, err)
	return machine{h, t}
}

// addNeighbour adds a machine that is on the hosts' network.
func (s *site) addNeighbour() machine {
	return addMachine(s.t, s.lab, "neighbour", port(lab.LAN, "198.51.100.200/24"))
}

// useContainers puts each host's server into a container whose port is published as Docker does it.
func (s *site) useContainers() {
	for _, h := range s.hosts {
		c, err := s.lab.AddContainer(h.Host, h.fillIn("container@"),
			lab.PublishedPort{Network: "tcp", Port: 80, To: 8080}, lab.PublishedPort{Network: "udp", Port: 80, To: 8080})
		require.NoError(s.t, err)
		h.backend, h.listen = machine{c, s.t}, ":8080"
	}
}

// host returns the host with a number, counting from 1.
func (s *site) host(number int) *host { return s.hosts[number-1] }

// shellOnAll runs a script on each host. An @ in it stands for the host's number.
func (s *site) shellOnAll(script string) {
	s.t.Helper()
	for _, h := range s.hosts {
		h.shell(h.fillIn(script))
	}
}

// configureAll sets a line in the configuration of each host. An @ in it stands for the host's number.
func (s *site) configureAll(key, value string) {
	for _, h := range s.hosts {
		h.config[key] = h.fillIn(value)
	}
}

func (h *host) fillIn(text string) string {
	return strings.ReplaceAll(text, "@", strconv.Itoa(h.number))
}

// dialWithin connects to TCP port 80 of an address, or gives up after a time.
func (m machine) dialWithin(patience time.Duration, to netip.Addr) (net.Conn, error) {
	return m.DialWith(m.t.Context(), &net.Dialer{Timeout: patience}, "tcp", netip.AddrPortFrom(to, 80).String())
}

// shell runs a script, which must succeed, and returns its output.
func (m machine) shell(script string) string {
	m.t.Helper()
	out, status := m.execute(exec.Command("sh", "-ec", script))
	require.Zero(m.t, status, "%s: %s\n%s", m.Name(), script, out)
	return out
}

// shellInBackground runs a script until the test ends.
func (m machine) shellInBackground(script string) {
	m.t.Helper()
	p := m.SpawnForTest(m.t, exec.Command("sh", "-ec", "exec >/dev/null 2>&1; "+script)) // its children outlive it, and must not hold a pipe
	m.t.Cleanup(func() { require.False(m.t, p.HasEnded(), "%s: the script has ended early: %s", m.Name(), script) })
}

// execute runs a command, and returns its output and its exit status.
func (m machine) execute(cmd *exec.Cmd) (output string, status int) {
	m.t.Helper()
	p := m.SpawnForTest(m.t, cmd)
	<-p.Ended()
	return p.Output(), cmd.ProcessState.ExitCode()
}

// await waits until a function reports success. What it said last goes into the failure.
func await(t *testing.T, what string, try func() (output string, ok bool)) {
	t.Helper()
	for deadline := time.Now().Add(waitLimit); ; time.Sleep(pollInterval) {
		output, ok := try()
		if ok {
			return
		}
		require.True(t, time.Now().Before(deadline), "waiting until %s:\n%s", what, output)
	}
}

// startInParallel begins lab.InParallel, and returns a function that waits for its result.
func startInParallel(n int, f func(i int) error) (wait func() error) {
	result := make(chan error, 1)
	go func() { result <- lab.InParallel(n, f) }()
	return sync.OnceValue(func() error { return <-result })
}

// useBridges moves the address of each host to a bridge, of which eth0 is a port.
func useBridges(s *site) {
	for _, h := range s.hosts {
		h.shell("ip link add br0 type bridge; ip link set eth0 master br0")
		h.moveAddress("br0")
	}
}

// moveAddress moves the address of eth0 to another interface, with a host's default route.
func (m machine) moveAddress(to string) {
	m.shell(fmt.Sprintf("ip -4 addr flush dev eth0; ip link set %[1]s up; ip addr add %[2]v/24 brd + dev %[1]s", to, m.Addr4()))
	if m.Name() != "gateway" {
		m.shell("ip route add default via 198.51.100.254")
	}
	await(m.t, to+" is up", func() (string, bool) {
		state := m.shell("ip -br link show " + to)
		return state, strings.Contains(state, "LOWER_UP")
	})
}
