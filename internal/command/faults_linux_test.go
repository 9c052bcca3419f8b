package command

import (
	"bufio"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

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
//	CAROM_LONG=1 go test ./internal/command -run TestFaults -v -timeout 1h -args -cut 10m
var cutTime = flag.Duration("cut", 0, "how long TestFaults cuts the network in two, at least; 0 is until both sides have seen it")

// agreeTime is how soon after a fault all routers must see the same cluster.
const agreeTime = time.Minute

// A view is what a router knows about the hosts that are not down: their addresses and states
// by name.
type view map[string]string

// A cluster has five hosts with nginx and a router process each. Faults happen to the last host.
// Connections between the others must survive them.
type cluster struct {
	*site
	t         *testing.T
	transport string
	nodes     map[string]netip.Addr // of the hosts of site, by their names
	ids       map[string]string     // what their routers call themselves, if they run
	keys      map[string]string
	conns     []*keepAliveConn
}

func newCluster(t *testing.T, transport string) *cluster {
	c := &cluster{
		site: newSiteOf(t, "a", "b", "c", "d", "e"), t: t, transport: transport,
		nodes: make(map[string]netip.Addr), ids: make(map[string]string), keys: make(map[string]string),
	}
	for _, h := range c.hosts {
		c.nodes[h.Name()], c.keys[h.Name()] = h.Addr4(), key1
	}
	for _, h := range c.hosts {
		c.start(h, h.Name())
	}
	c.awaitAgreement("at the start")
	c.awaitPaths()
	c.conns = []*keepAliveConn{c.openServedBy(c.hosts[0], "b"), c.openServedBy(c.hosts[2], "c"), c.openServedBy(c.hosts[3], "d")}
	return c
}

const (
	key1 = "{id: 1, secret: 00112233445566778899aabbccddeeff}"
	key2 = "{id: 2, secret: ffeeddccbbaa99887766554433221100}"
)

// config returns the configuration of a host. Host a redirects all new connections, the others none.
func (c *cluster) config(h *siteHost) string {
	var peers []string
	for _, other := range c.hosts {
		peers = append(peers, c.nodes[other.Name()].String())
	}
	if c.transport == "gossip" {
		peers = peers[:2]
	}
	weight := ", policy: stay"
	if h == c.hosts[0] {
		weight = ", weight: 0"
	}
	addr := c.nodes[h.Name()]
	return fmt.Sprintf("id: %s\ndatapath: bpf\naddr: %v\nservices: [{name: web, port: 80%s}]\ntransport: %s\npeers: [%s]\nperiod: 250ms\nkeys: [%s]\nsocket: %s\n",
		c.ids[h.Name()], addr, weight, c.transport, strings.Join(peers, ", "), c.keys[h.Name()], h.socket())
}

func (c *cluster) start(h *siteHost, id string) {
	c.ids[h.Name()] = id
	h.run(c.config(h))
}

// reload gives a router other keys.
func (c *cluster) reload(h *siteHost, keys ...string) {
	c.keys[h.Name()] = strings.Join(keys, ", ")
	require.NoError(c.t, os.WriteFile(h.config, []byte(c.config(h)), 0o600))
	h.reloadBySignal("success")
}

// kill kills a router, so that it cannot clean up.
func (c *cluster) kill(h *siteHost) {
	h.router.Kill()
	delete(c.ids, h.Name())
}

// expected returns what all running routers should see.
func (c *cluster) expected() view {
	v := make(view)
	for name, id := range c.ids {
		v[id] = c.nodes[name].String() + " up"
	}
	return v
}

// cluster returns a router's view of the cluster.
func (h *siteHost) cluster() (v inspect.Cluster, err error) {
	text, err := get(h.local, statusAt, "/api/cluster")
	if err != nil {
		return v, err
	}
	err = json.Unmarshal([]byte(text), &v)
	return v, err
}

// awaitPaths waits until all paths between hosts work.
func (c *cluster) awaitPaths() {
	require.Eventually(c.t, func() bool {
		v, err := c.hosts[0].cluster()
		for _, h := range v.Hosts {
			if len(h.Paths) != len(c.hosts)-1 {
				return false
			}
			for _, paths := range h.Paths {
				err = errors.Join(err, checkPaths(paths))
			}
		}
		return err == nil && len(v.Hosts) == len(c.hosts)
	}, limit, 10*time.Millisecond, "the paths of all hosts")
}

func checkPaths(paths []inspect.Path) error {
	for _, p := range paths {
		if !p.OK {
			return fmt.Errorf("%v: %s", p.Frontend, p.Why)
		}
	}
	return nil
}

// liveHosts returns what a router sees.
func (h *siteHost) liveHosts() (view, error) {
	s, err := h.cluster()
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
	c.awaitView(what, c.expected(), c.running()...)
}

func (c *cluster) running() (list []*siteHost) {
	for _, h := range c.hosts {
		if c.ids[h.Name()] != "" {
			list = append(list, h)
		}
	}
	return list
}

// awaitView waits until the routers see that, and then checks that no open connection has failed.
func (c *cluster) awaitView(what string, want view, hosts ...*siteHost) {
	c.t.Helper()
	began := time.Now()
	for _, h := range hosts {
		require.Eventually(c.t, func() bool {
			v, err := h.liveHosts()
			return err == nil && maps.Equal(v, want)
		}, agreeTime, 10*time.Millisecond, "%s: %s sees %v", what, h.Name(), want)
	}
	c.t.Logf("%-40s seen by all after %v", what, time.Since(began).Round(10*time.Millisecond))
	c.requireConnsAlive(what)
}

func (c *cluster) requireConnsAlive(what string) {
	c.t.Helper()
	for _, k := range c.conns {
		require.NoError(c.t, k.check(), "%s: a connection of living hosts", what)
	}
}

// A keepAliveConn stays open, and is checked after each fault.
type keepAliveConn struct {
	net.Conn
	in     *bufio.Reader
	served string
}

// openServedBy dials a host until that one serves.
func (c *cluster) openServedBy(h *siteHost, served string) (k *keepAliveConn) {
	c.t.Helper()
	require.Eventually(c.t, func() bool {
		conn, err := c.client.DialContext(c.t.Context(), "tcp", netip.AddrPortFrom(h.Addr4(), 80).String())
		require.NoError(c.t, err)
		k = &keepAliveConn{Conn: conn, in: bufio.NewReader(conn), served: served}
		if k.check() == nil {
			return true
		}
		conn.Close()
		return false
	}, limit, time.Millisecond, "served by %s", served)
	c.t.Cleanup(func() { k.Close() })
	return k
}

// check sends a request on the same connection.
func (k *keepAliveConn) check() error {
	name, err := k.request()
	if err == nil && name != k.served {
		err = fmt.Errorf("served by %q, not %s", name, k.served)
	}
	return err
}

// request sends a request, and returns the name of the host that responds.
func (k *keepAliveConn) request() (name string, err error) {
	if err := k.SetDeadline(time.Now().Add(limit)); err != nil {
		return "", err
	}
	if _, err := fmt.Fprint(k, "GET / HTTP/1.1\r\nHost: www\r\n\r\n"); err != nil {
		return "", err
	}
	res, err := http.ReadResponse(k.in, nil)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	return string(body), err
}

// blackhole keeps packets of a host from the others, with wrong MAC addresses in its neighbour table. unblackhole
// ends this.
func (c *cluster) blackhole(from *siteHost, to ...*siteHost) {
	for _, n := range c.neighbours(from, to) {
		require.NoError(c.t, from.Netlink().NeighSet(n))
	}
}

func (c *cluster) unblackhole(from *siteHost, to ...*siteHost) {
	for _, n := range c.neighbours(from, to) {
		require.NoError(c.t, from.Netlink().NeighDel(n))
	}
}

func (c *cluster) neighbours(from *siteHost, to []*siteHost) (list []*netlink.Neigh) {
	route, err := from.Netlink().RouteGet(c.client.Addr4().AsSlice())
	require.NoError(c.t, err)
	for _, h := range to {
		list = append(list, &netlink.Neigh{
			LinkIndex: route[0].LinkIndex, State: netlink.NUD_PERMANENT, IP: c.nodes[h.Name()].AsSlice(),
			HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 0xee},
		})
	}
	return list
}

// Soon after any fault of a host or the network, all hosts see the same cluster again, without a
// restart of their routers. Connections that do not involve the fault never break.
func TestFaults(t *testing.T) {
	logtest.Expect(t, logtest.Outage, "report-refused", "pin cannot be used")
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
	c.kill(e)
	c.awaitAgreement("killed")
	c.start(e, "e")
	c.awaitAgreement("started again")
}

func (c *cluster) freezeAndResume() {
	e := c.hosts[4]
	all := c.expected()
	require.NoError(c.t, e.router.Signal(unix.SIGSTOP))
	without := maps.Clone(all)
	delete(without, "e")
	c.awaitView("stopped", without, c.hosts[:4]...)
	require.NoError(c.t, e.router.Signal(unix.SIGCONT))
	c.awaitAgreement("goes on")
}

func (c *cluster) cutOneWay() {
	e := c.hosts[4]
	without := c.expected()
	delete(without, "e")
	c.blackhole(e, c.hosts[:4]...)
	c.awaitView("not heard by the others", without, c.hosts[:4]...)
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
	all := c.expected()
	ofTwo, ofThree := maps.Clone(all), maps.Clone(all)
	for name := range all {
		if slices.Contains([]string{"a", "b"}, name) {
			delete(ofThree, name)
		} else {
			delete(ofTwo, name)
		}
	}
	c.awaitView("cut in 2|3: the two", ofTwo, two...)
	c.awaitView("cut in 2|3: the three", ofThree, three...)
	for time.Now().Before(ends) {
		<-time.After(time.Second)
		c.requireConnsAlive("while the network is cut") // nor idle for longer than their servers let them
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
	c.kill(e)
	addr := netip.MustParseAddr("10.2.0.25")
	route, err := e.Netlink().RouteGet(c.client.Addr4().AsSlice())
	require.NoError(c.t, err)
	link, err := e.Netlink().LinkByIndex(route[0].LinkIndex)
	require.NoError(c.t, err)
	require.NoError(c.t, e.Netlink().AddrAdd(link, &netlink.Addr{IPNet: &net.IPNet{IP: addr.AsSlice(), Mask: net.CIDRMask(24, 32)}}))
	c.nodes["e"] = addr
	for _, h := range c.hosts[:4] {
		c.reload(h, c.keys[h.Name()]) // with broadcast they must know where to send
	}
	c.start(e, "e")
	c.awaitAgreement("the same name at a new address")
}

func (c *cluster) changeID() {
	e := c.hosts[4]
	c.kill(e)
	c.start(e, "f")
	c.awaitAgreement("a new name at the same address")
}

// rotateKeys changes the cluster's key while one host is down. That host then returns with the old key.
func (c *cluster) rotateKeys() {
	e := c.hosts[4]
	c.kill(e)
	for _, keys := range [][]string{{key1, key2}, {key2, key1}, {key2}} {
		for _, h := range c.hosts[:4] {
			c.reload(h, keys...)
		}
	}
	c.awaitAgreement("another key")
	c.start(e, "f")
	unknown := func() float64 {
		m, err := c.hosts[0].metrics()
		require.NoError(c.t, err)
		if c.transport == "gossip" { // e is not among the seeds
			return m[`carom_reports_received_total{result="foreign"}`]
		}
		return m[`carom_reports_received_total{result="unknown-key"}`]
	}
	require.Eventually(c.t, func() bool { return unknown() > 0 }, limit, 10*time.Millisecond, "the stranger is counted")
	delete(c.ids, "e")
	c.awaitView("a host with the old key", c.expected(), c.hosts[:4]...)
	c.ids["e"] = "f"
	c.reload(e, key1, key2)
	c.reload(e, key2, key1)
	c.awaitAgreement("it has the new key")
}
