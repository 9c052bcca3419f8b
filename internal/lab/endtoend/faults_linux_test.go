package endtoend

import (
	"flag"
	"maps"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// cutTime is a flag, since some timers take minutes and cannot be configured. A cut that is long
// enough for them takes too long for most runs:
//
//	CAROM_LONG=1 go test ./internal/lab/endtoend -run TestFaults -v -timeout 1h -args -cut 10m
var cutTime = flag.Duration("cut", 0, "how long TestFaults cuts the network in two, at least; 0 is until both sides have seen it")

// A view is what a router knows about the hosts that are not down: their addresses and states
// by name.
type view map[string]string

// A cluster has five hosts. Faults happen to the last host. The held connections are between the others, and must
// survive them.
type cluster struct{ *site }

func newCluster(t *testing.T, transport string) *cluster {
	c := &cluster{newLAN(t, "a", "b", "c", "d", "e")}
	a := c.hosts[0]
	c.configureAll("services", "[{name: web, port: 80, policy: stay}]")
	a.config["services"] = "[{name: web, port: 80, weight: 0}]" // so it redirects all new connections, and the others none
	c.configureAll("takeover", "yes")                           // in spite of the dry run
	c.configureAll("transport", transport)
	c.configureAll("keys", listKeys(1))
	c.listPeers()
	c.launchRouters()
	c.awaitAgreement("at the start")
	c.awaitPaths()
	c.held = []*connection{c.dialUntilServedBy(a, "b"), c.dialUntilServedBy(c.hosts[2], "c"), c.dialUntilServedBy(c.hosts[3], "d")}
	return c
}

func (c *cluster) usesGossip() bool { return c.hosts[0].config["transport"] == "gossip" }

// listPeers puts the hosts' current addresses into their configurations. With gossip, two seeds suffice.
func (c *cluster) listPeers() {
	var peers []string
	for _, h := range c.hosts {
		peers = append(peers, h.config["addr"])
	}
	if c.usesGossip() {
		peers = peers[:2]
	}
	c.configureAll("peers", "["+strings.Join(peers, ", ")+"]")
}

// reloadKeys gives a router other keys.
func (h *host) reloadKeys(ids ...int) {
	h.config["keys"] = listKeys(ids...)
	h.reloadBySignal("success")
}

// viewOf returns the view in which these hosts are up.
func viewOf(hosts []*host) view {
	v := make(view)
	for _, h := range hosts {
		v[h.config["id"]] = h.config["addr"] + " up"
	}
	return v
}

// awaitPaths waits until all hosts are up, and all paths between them work.
func (s *site) awaitPaths() {
	s.t.Helper()
	require.EventuallyWithT(s.t, func(t *assert.CollectT) {
		v, err := s.hosts[0].fetchCluster()
		require.NoError(t, err)
		require.Len(t, v.Hosts, len(s.hosts))
		for _, h := range v.Hosts {
			require.Equal(t, "up", h.State)
			require.Len(t, h.Paths, len(s.hosts)-1)
			for _, p := range slices.Concat(slices.Collect(maps.Values(h.Paths))...) {
				require.True(t, p.OK, "%v: %s", p.Frontend, p.Why)
			}
		}
	}, waitLimit, 50*time.Millisecond)
}

// liveHosts returns what a router sees.
func (h *host) liveHosts() (view, error) {
	s, err := h.fetchCluster()
	if err != nil {
		return nil, err
	}
	v := make(view)
	for _, m := range s.Hosts {
		if !slices.Contains([]string{status.Unreachable, status.Dead, "down"}, m.State) {
			v[m.ID] = m.Addr.String() + " " + m.State
		}
	}
	return v, nil
}

// awaitAgreement waits until all running routers see the same.
func (c *cluster) awaitAgreement(what string) {
	c.t.Helper()
	c.awaitGroup(what, slices.DeleteFunc(slices.Clone(c.hosts), func(h *host) bool { return h.router == nil }))
}

// awaitGroup waits until some routers see each other and nobody else, and then checks that no held connection has failed.
func (c *cluster) awaitGroup(what string, hosts []*host) {
	c.t.Helper()
	began, want := time.Now(), viewOf(hosts)
	for _, h := range hosts {
		require.Eventually(c.t, func() bool {
			v, err := h.liveHosts()
			return err == nil && maps.Equal(v, want)
		}, waitLimit, 10*time.Millisecond, "%s: %s sees %v", what, h.Name(), want)
	}
	c.t.Logf("%-40s seen by all after %v", what, time.Since(began).Round(10*time.Millisecond))
	c.exchangeOnAll()
}

// blackhole keeps packets of a host from the others, with wrong MAC addresses in its neighbour table. unblackhole
// ends this.
func (c *cluster) blackhole(from *host, to ...*host) {
	for _, n := range c.neighbours(from, to) {
		require.NoError(c.t, from.Netlink().NeighSet(n))
	}
}

func (c *cluster) unblackhole(from *host, to ...*host) {
	for _, n := range c.neighbours(from, to) {
		require.NoError(c.t, from.Netlink().NeighDel(n))
	}
}

func (c *cluster) neighbours(from *host, to []*host) (list []*netlink.Neigh) {
	route, err := from.Netlink().RouteGet(c.client.Addr4().AsSlice())
	require.NoError(c.t, err)
	for _, h := range to {
		list = append(list, &netlink.Neigh{
			LinkIndex: route[0].LinkIndex, State: netlink.NUD_PERMANENT, IP: h.Addr4().AsSlice(),
			HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 0xee},
		})
	}
	return list
}

// Soon after any fault of a host or the network, all hosts see the same cluster again, without a
// restart of their routers. Connections that do not involve the fault never break.
func TestFaults(t *testing.T) {
	logtest.Expect(t, logtest.Outage, "report-refused", "the last router had another address")
	t.Parallel()
	for _, transport := range []string{"gossip", "broadcast"} {
		t.Run(transport, func(t *testing.T) {
			t.Parallel() // most of it is waiting
			c := newCluster(t, transport)
			c.killAndRestart()
			c.freezeAndResume()
			c.cutOneWay()
			c.partition()
			c.changeAddress()
			c.changeID()
			c.rotateKeys()
			c.powerOffEntryHost()
		})
	}
}

func (c *cluster) killAndRestart() {
	e := c.hosts[4]
	e.stopRouter(unix.SIGKILL)
	c.awaitAgreement("killed")
	e.startRouter()
	c.awaitAgreement("started again")
}

func (c *cluster) freezeAndResume() {
	e := c.hosts[4]
	require.NoError(c.t, e.router.Signal(unix.SIGSTOP))
	c.awaitGroup("stopped", c.hosts[:4])
	require.NoError(c.t, e.router.Signal(unix.SIGCONT))
	c.awaitAgreement("goes on")
}

func (c *cluster) cutOneWay() {
	e := c.hosts[4]
	c.blackhole(e, c.hosts[:4]...)
	c.awaitGroup("not heard by the others", c.hosts[:4])
	c.unblackhole(e, c.hosts[:4]...)
	c.awaitAgreement("heard again")
}

func (c *cluster) partition() {
	two, three := c.hosts[:2], c.hosts[2:]
	ends := time.Now().Add(*cutTime)
	for _, h := range two {
		c.blackhole(h, three...)
	}
	for _, h := range three {
		c.blackhole(h, two...)
	}
	c.awaitGroup("cut in 2|3: the two", two)
	c.awaitGroup("cut in 2|3: the three", three)
	for time.Now().Before(ends) {
		<-time.After(time.Second)
		c.exchangeOnAll()
	}
	for _, h := range two {
		c.unblackhole(h, three...)
	}
	for _, h := range three {
		c.unblackhole(h, two...)
	}
	c.awaitAgreement("healed")
}

func (c *cluster) changeAddress() {
	e := c.hosts[4]
	e.stopRouter(unix.SIGKILL)
	e.shell("ip addr add 10.2.0.25/24 dev eth0")
	e.config["addr"] = "10.2.0.25"
	c.listPeers()
	for _, h := range c.hosts[:4] {
		h.reloadBySignal("success") // with broadcast they must know where to send
	}
	e.startRouter()
	c.awaitAgreement("the same name at a new address")
}

func (c *cluster) changeID() {
	e := c.hosts[4]
	e.stopRouter(unix.SIGKILL)
	e.config["id"] = "f"
	e.startRouter()
	c.awaitAgreement("a new name at the same address")
}

// rotateKeys changes the cluster's key while one host is down. That host then returns with the old key.
func (c *cluster) rotateKeys() {
	e := c.hosts[4]
	e.stopRouter(unix.SIGKILL)
	for _, ids := range [][]int{{1, 2}, {2, 1}, {2}} {
		for _, h := range c.hosts[:4] {
			h.reloadKeys(ids...)
		}
	}
	c.awaitAgreement("another key")
	e.startRouter()
	refused := `carom_reports_received_total{result="unknown-key"}`
	if c.usesGossip() { // e is not among the seeds
		refused = `carom_reports_received_total{result="foreign"}`
	}
	await(c.t, "the stranger is counted", func() (string, bool) { return "", c.hosts[0].readMetric(refused) > 0 })
	c.awaitGroup("a host with the old key", c.hosts[:4])
	e.reloadKeys(1, 2)
	e.reloadKeys(2, 1)
	c.awaitAgreement("it has the new key")
}

// powerOffEntryHost requires that a connection survives its entry host: another takes over the address, and says so.
func (c *cluster) powerOffEntryHost() {
	t, a := c.t, c.hosts[0]
	require.NoError(t, c.lab.PowerOff(a.Host))
	began := time.Now()
	c.exchangeOnAll()
	t.Logf("the connection goes on after %v", time.Since(began).Round(10*time.Millisecond))
	for _, h := range c.hosts[1:] {
		require.Eventually(t, func() bool {
			s, err := h.fetchCluster()
			return err == nil && slices.ContainsFunc(s.Addresses, func(at inspect.Address) bool { return at.Owner == "a" && at.By != "a" && at.By != "" })
		}, waitLimit, 10*time.Millisecond, "%s knows the standby", h.Name())
	}
	takeovers := 0
	for _, h := range c.hosts[1:] {
		takeovers += h.readMetric("carom_takeovers")
	}
	require.Equal(t, 1, takeovers)
	require.NotEqual(t, "a", c.mustDial(a).server)
}
