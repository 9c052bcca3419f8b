package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/lab/sim"
)

// directPort is where servers are reached without carom, by DNS alone or by HAProxy.
const directPort = 8080

// checkedPort leads to the same servers, by a service with a health check. Only clusters with failing servers have that.
const checkedPort = 8081

// httpModePort is where HAProxy listens in HTTP mode.
const httpModePort = 81

// A webCluster has hosts with routers and web servers, a client, and HAProxy on a host of its own. All
// balancers lead to the same servers, carom to a port of its own.
type webCluster struct {
	cluster
	sc      sim.Scenario
	servers []*slotServer
	proxy   *lab.Host
	haproxy *launch.Child

	balancer string // the variant of carom that the routers run
}

// newWebCluster returns when all routers can redirect. They are set up for a balancer, such as byTUN.
// After an error nothing is left behind.
func newWebCluster(ctx context.Context, sc sim.Scenario, balancer string) (*webCluster, error) {
	base, err := newCluster(ctx, launch.Config{Hosts: sc.Hosts})
	if err != nil {
		return nil, err
	}
	c := &webCluster{cluster: base, sc: sc, balancer: balancer}
	if err := c.build(); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

func (c *webCluster) build() error {
	if c.sc.Sites > 0 {
		if err := c.moveToSites(); err != nil {
			return err
		}
	}
	if c.sc.Distance > 0 {
		everywhere := netip.PrefixFrom(netip.IPv4Unspecified(), 0)
		if err := c.client.Delay("lo", realTime(toDuration(c.sc.Distance)), everywhere); err != nil {
			return err
		}
	}
	for i := range c.Hosts {
		if err := c.startServer(i); err != nil {
			return err
		}
	}
	if err := c.StartRouters(c.router); err != nil {
		return err
	}
	return c.startProxy()
}

// moveToSites makes the hosts rented machines, behind source filters. The client is equally far from all.
func (c *webCluster) moveToSites() error {
	gateway := port(0, 253)
	router, err := c.AddRouter("gateway", gateway)
	if err != nil {
		return err
	}
	var sites []lab.Site
	for hosts := range slices.Chunk(c.Hosts, c.sc.Hosts/c.sc.Sites) {
		sites = append(sites, lab.Site{Hosts: hosts, FiltersSources: true})
	}
	roundTrip := func(int, int) time.Duration { return realTime(toDuration(c.sc.RoundTrip)) }
	return errors.Join(c.MoveToSites(router, sites, roundTrip), c.client.AddDefaultRoutes(gateway))
}

func (c *webCluster) startServer(i int) error {
	s := &slotServer{number: i, fails: c.sc.Fails(i), page: pageOf(c.sc)}
	s.reset(c.Context(), 1, 1)
	c.servers = append(c.servers, s)
	for _, port := range []int{httpPort, directPort, checkedPort} {
		ln, err := c.listen(c.Hosts[i], port)
		if err != nil {
			return err
		}
		if c.sc.KeepAlive > 0 {
			go s.serveVisitors(ln)
		} else {
			go acceptAll(ln, s.serve)
		}
	}
	return nil
}

func (c *webCluster) router(i int) launch.Role {
	r := &nodeRole{
		ID: c.Hosts[i].Name(), Addr: c.Hosts[i].Addr4(), Peers: reportAddrs(c.Hosts), Policy: c.sc.Policy, Weight: new(c.sc.WeightOf(i)),
		Period: realTime(toDuration(c.sc.Period)), AwaitPeers: true, HasChecked: c.sc.Failing > 0,
	}
	if c.balancer == byTUN {
		r.Userspace = &userspaceRouter{Mode: dpr.L2}
	}
	return r
}

// startProxy starts HAProxy, on one more host in front of the others.
func (c *webCluster) startProxy() (err error) {
	if c.proxy, err = c.AddHost("proxy", port(0, 201)); err != nil {
		return err
	}
	var conf strings.Builder
	fmt.Fprintf(&conf, `global
	maxconn %d
	maxpipes 500
defaults
	balance leastconn
	timeout connect 1m
	timeout client 1m
	timeout server 1m
`, 2*maxWaiting)
	if c.sc.Download > 0 {
		conf.WriteString("\toption splice-response\n")
	}
	for mode, port := range map[string]int{"tcp": httpPort, "http": httpModePort} {
		fmt.Fprintf(&conf, "listen %s\n\tmode %[1]s\n\tbind :%d\n", mode, port)
		for i, h := range c.Hosts {
			fmt.Fprintf(&conf, "\tserver %s %v:%d weight %d\n", h.Name(), h.Addr4(), directPort, min(c.sc.WeightOf(i), 256))
		}
	}
	c.haproxy, err = c.StartHAProxy(c.proxy, conf.String())
	return err
}

// targets returns what clients dial, by host.
func (c *webCluster) targets(balancer string) (list []netip.AddrPort) {
	port := uint16(httpPort)
	switch balancer {
	case byHAProxy:
		return []netip.AddrPort{netip.AddrPortFrom(c.proxy.Addr4(), httpPort)}
	case byHTTPMode:
		return []netip.AddrPort{netip.AddrPortFrom(c.proxy.Addr4(), httpModePort)}
	case byDNS:
		port = directPort
	case byChecked:
		port = checkedPort
	}
	for _, h := range c.Hosts {
		list = append(list, netip.AddrPortFrom(h.Addr4(), port))
	}
	return list
}

// runScenario gives the cluster the requests of a scenario, and returns what the clients saw and what it cost.
func (c *webCluster) runScenario(sc sim.Scenario, balancer string) (r sim.Result, _ cost, err error) {
	ctx, cancel := context.WithCancel(c.Context())
	defer cancel()
	for i, s := range c.servers {
		s.reset(ctx, sc.Slots, sc.Speeds[i%len(sc.Speeds)])
	}
	for _, e := range sc.Events {
		at := time.AfterFunc(realTime(toDuration(e.At)), func() {
			for i := range max(e.Count, 1) {
				if s := c.servers[e.Host+i]; e.What == "reload" {
					s.closeIdle()
				} else {
					s.setSpeed(e.Speed)
				}
			}
		})
		defer at.Stop()
	}
	takeRedirectedShare(c.servers) // Health checks have come since the last run.
	before, err := processCPU(c.processesOf(balancer))
	if err != nil {
		return r, cost{}, err
	}
	var got webResult
	client, err := c.Run(c.client, &webClientRole{Scenario: sc, Targets: c.targets(balancer)}, &got)
	if err != nil {
		return r, cost{}, err
	}
	after, err := processCPU(c.processesOf(balancer))
	if err == nil && got.Failed > 0 && sc.Failing == 0 {
		err = fmt.Errorf("%d requests failed: %s", got.Failed, got.FirstErr)
	}
	clients := client.Cmd.ProcessState.UserTime() + client.Cmd.ProcessState.SystemTime()
	ended := float64(got.Served + got.Failed)
	return got.Result, cost{
		CPU:        1e6 * (after - before + clients.Seconds()) / ended,
		Redirected: takeRedirectedShare(c.servers),
		Failed:     float64(got.Failed) / ended,
	}, errors.Join(err, c.Check())
}

// processesOf returns the processes that work for a balancer, except the client. The servers
// are in this one. The kernel's work for a packet nearly always counts for the process that sends it.
func (c *webCluster) processesOf(balancer string) []int {
	pids := []int{os.Getpid()}
	switch balancer {
	case byCarom, byConns, byNoPrices, byChecked, byTUN:
		return append(pids, pidsOf(c.Routers)...)
	case byHAProxy, byHTTPMode:
		return append(pids, c.haproxy.PID())
	}
	return pids
}
