package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/sim"
)

// plainPort is where servers are reached without carom, by DNS alone or by HAProxy.
const plainPort = 8080

// A webCluster is hosts with routers and servers that wait, clients, and HAProxy on a host of
// its own. All ways lead to the same servers; carom's to another port.
type webCluster struct {
	testbed
	sc      sim.Scenario
	hosts   []*host
	servers []*slotServer
	proxy   *host
	ports   []net.Listener // of the servers
}

// close ends everything that is running, and removes everything that was created.
func (c *webCluster) close() error {
	for _, ln := range c.ports {
		ln.Close()
	}
	return c.testbed.close()
}

// routerSettings is what the routers are configured by. Clusters that differ in nothing else need not be
// built again.
func routerSettings(sc sim.Scenario) string {
	return fmt.Sprint(sc.Hosts, sc.Policy, sc.Period, sc.Speeds, sc.Weights, sc.Failing, sc.Distance)
}

// newWebCluster returns when all routers hand over. If it fails nothing is left behind.
func newWebCluster(ctx context.Context, sc sim.Scenario) (*webCluster, error) {
	dir, err := os.MkdirTemp("", "carom-bench-")
	if err != nil {
		return nil, err
	}
	c := &webCluster{testbed: testbed{ctx: ctx, dir: dir}, sc: sc}
	if err := c.build(); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

func (c *webCluster) build() (err error) {
	if c.lab, err = lab.New(lab.Config{}); err != nil {
		return err
	}
	if c.client, err = c.addHost("client", port(0, 200)); err != nil {
		return err
	}
	for _, conf := range []string{"all", "eth0"} { // distant clients send through another interface than they receive
		if err := c.client.SetSysctl("net.ipv4.conf."+conf+".rp_filter", "0"); err != nil {
			return err
		}
	}
	for i := range c.sc.Hosts {
		if err := c.addServer(i); err != nil {
			return err
		}
	}
	for i := range c.hosts {
		r, err := startRole(c.hosts[i].Host, "router", role{Router: c.router(i)})
		if err != nil {
			return err
		}
		c.forwarder = append(c.forwarder, r)
	}
	for _, r := range c.forwarder {
		if err := r.awaitReady(c.ctx); err != nil {
			return err
		}
	}
	return c.startBalancer()
}

func (c *webCluster) addServer(i int) error {
	h, err := c.addHost(fmt.Sprintf("h%d", i+1), port(0, i+1))
	if err != nil {
		return err
	}
	s := &slotServer{number: i, fails: c.sc.Fails(i)}
	s.reset(c.ctx, 1, 1)
	c.hosts, c.servers = append(c.hosts, h), append(c.servers, s)
	for _, port := range []int{httpPort, plainPort} {
		ln, err := h.Listen("tcp", fmt.Sprintf(":%d", port))
		if err != nil {
			return err
		}
		c.ports = append(c.ports, ln)
		go acceptAll(ln, s.serve)
	}
	return nil
}

func (c *webCluster) router(i int) *routerRole {
	r := &routerRole{
		ID: c.hosts[i].Name(), Addr: c.hosts[i].Addr4(), Policy: c.sc.Policy, Weight: new(c.sc.WeightOf(i)),
		Period: realTime(time.Duration(c.sc.Period * float64(time.Second))),
	}
	for _, h := range c.hosts {
		r.Peers = append(r.Peers, netip.AddrPortFrom(h.Addr4(), reportPort))
	}
	return r
}

// startBalancer starts what one would buy instead: a host before the others.
func (c *webCluster) startBalancer() (err error) {
	if c.proxy, err = c.addHost("balancer", port(0, 201)); err != nil {
		return err
	}
	var conf strings.Builder
	fmt.Fprintf(&conf, `global
	maxconn %d
defaults
	mode tcp
	timeout connect 1m
	timeout client 1m
	timeout server 1m
listen web
	bind :%d
	balance leastconn
`, 2*maxWaiting, httpPort)
	for i, h := range c.hosts {
		fmt.Fprintf(&conf, "\tserver %s %v:%d weight %d\n", h.Name(), h.Addr4(), plainPort, min(c.sc.WeightOf(i), 256))
	}
	path := filepath.Join(c.dir, "haproxy.cfg")
	if err := os.WriteFile(path, []byte(conf.String()), 0o644); err != nil {
		return err
	}
	p, err := startChild(c.proxy.Host, "haproxy", exec.Command("haproxy", "-db", "-f", path))
	c.others = append(c.others, p)
	if err != nil {
		return err
	}
	return c.awaitListening(p)
}

func (c *webCluster) awaitListening(p *child) error {
	for deadline := time.Now().Add(startTimeout); time.Now().Before(deadline); {
		conn, err := c.proxy.DialContext(c.ctx, "tcp", net.JoinHostPort(c.proxy.Addr4().String(), fmt.Sprint(httpPort)))
		if err == nil {
			return conn.Close()
		}
		if err := errors.Join(p.lives(), c.pause(10*time.Millisecond)); err != nil {
			return err
		}
	}
	return fmt.Errorf("HAProxy does not listen after %v", startTimeout)
}

// targets returns what clients dial, by host.
func (c *webCluster) targets(way string) (list []netip.AddrPort) {
	port := uint16(httpPort)
	switch way {
	case byHAProxy:
		return []netip.AddrPort{netip.AddrPortFrom(c.proxy.Addr4(), httpPort)}
	case byDNS:
		port = plainPort
	}
	for _, h := range c.hosts {
		list = append(list, netip.AddrPortFrom(h.Addr4(), port))
	}
	return list
}

// runScenario gives the cluster the requests of a scenario, and returns what the clients saw and what it cost.
func (c *webCluster) runScenario(sc sim.Scenario, way string) (r sim.Result, _ cost, err error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	for i, s := range c.servers {
		s.reset(ctx, sc.Slots, sc.Speeds[i%len(sc.Speeds)])
	}
	for _, e := range sc.Events {
		at := time.AfterFunc(realTime(time.Duration(e.At*float64(time.Second))), func() {
			for i := range max(e.Count, 1) {
				c.servers[e.Host+i].setSpeed(e.Speed)
			}
		})
		defer at.Stop()
	}
	before, err := c.readMeters(way)
	if err != nil {
		return r, cost{}, err
	}
	client, err := startRole(c.client.Host, "clients", role{Web: &webClientRole{Scenario: sc, Targets: c.targets(way)}})
	if err != nil {
		return r, cost{}, err
	}
	m, err := client.result(c.ctx)
	if err != nil || m.Web == nil {
		return r, cost{}, errors.Join(err, client.stop())
	}
	after, err := c.readMeters(way)
	if err == nil && m.Web.Failed > 0 && sc.Failing == 0 {
		err = fmt.Errorf("%d requests failed: %s", m.Web.Failed, m.Web.FirstErr)
	}
	clients := client.cmd.ProcessState.UserTime() + client.cmd.ProcessState.SystemTime()
	ended := float64(m.Web.Served + m.Web.Failed)
	return m.Web.Result, cost{
		CPU:        1e6 * (after.cpu - before.cpu + clients.Seconds()) / ended,
		Packets:    float64(after.packets-before.packets) / ended,
		Redirected: float64(after.redirected-before.redirected) / float64(max(after.requests-before.requests, 1)),
		Failed:     float64(m.Web.Failed) / ended,
	}, errors.Join(err, c.forwards())
}

// meters are the totals from which the cost of a run follows.
type meters struct {
	cpu                           float64 // seconds
	packets, requests, redirected uint64
}

func (c *webCluster) readMeters(way string) (m meters, err error) {
	for _, h := range append([]*host{c.client, c.proxy}, c.hosts...) {
		link, err := h.Netlink().LinkByName("eth0")
		if err != nil {
			return m, err
		}
		m.packets += link.Attrs().Statistics.TxPackets
	}
	for _, s := range c.servers {
		m.requests, m.redirected = m.requests+s.requests.Load(), m.redirected+s.redirected.Load()
	}
	m.cpu, err = processCPU(c.processesOf(way))
	return m, err
}

// processesOf returns the processes that have a part in a way, but for the clients. The servers
// are in this one. What the kernel does for packets is counted where it does it, nearly always in the
// process that sends them.
func (c *webCluster) processesOf(way string) []int {
	pids := []int{os.Getpid()}
	switch way {
	case byCarom:
		return append(pids, withWorkers(c.forwarder)...)
	case byHAProxy:
		return append(pids, withWorkers(c.others)...)
	}
	return pids
}
