package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
)

// The rows of the table of idle clusters, whose columns are numbers of hosts.
const (
	rowIdle       = "a router, % of a core"
	rowIdleAll    = "all routers, cores"
	rowResident   = "resident memory without the maps, MB"
	rowCrowded    = "on a crowded host ÷ on others"
	rowIdleBefore = "a router ÷ the baseline's"
	rowJoined     = "all reach all after, s"
	rowRejoined   = "a restarted router reaches all after, s"
	rowRestart    = "CPU of that restart for each peer, ms"
	rowDeath      = "CPU of a host's death for each peer, ms"
	rowAfter      = "a router afterwards, % of a core"
	rowImbalance  = "connections of the busiest host ÷ mean"
)

var idleRows = []string{rowIdle, rowIdleAll, rowIdleBefore, rowCrowded, rowResident, rowJoined, rowRejoined, rowRestart, rowDeath, rowAfter, rowImbalance}

const (
	// comparedHosts is the size at which the baseline runs, too. Larger clusters of some versions never settle.
	comparedHosts = 16
	// dyingHosts is the size from which a host dies, too. All have noticed that and synced after deathTime.
	dyingHosts = 32
	deathTime  = 33 * time.Second
	// syncTime lets the syncs end that follow a start.
	syncTime = 3 * time.Second
	// What other programs have on a crowded host.
	crowdLinks, crowdRoutes, crowdSockets = 200, 20_000, 2000
)

// runIdle measures clusters without traffic, one after another.
func runIdle(ctx context.Context, o *options) (*report, error) {
	if err := lab.Available(); err != nil {
		return nil, err
	}
	var columns []string
	for _, hosts := range o.idle {
		columns = append(columns, strconv.Itoa(hosts))
	}
	r, t := newReport("idle"), newTable("idle hosts", idleRows, columns)
	for _, hosts := range o.idle {
		if err := measureIdle(ctx, o, hosts, t); err != nil {
			r.Failures = append(r.Failures, fmt.Sprintf("%d hosts: %v", hosts, err))
		}
	}
	r.Tables = []*table{t}
	r.Targets = slices.DeleteFunc([]target{
		atMost("2 hosts: "+rowIdle, t.median(rowIdle, "2"), 0.5),
		atMost("16 hosts: "+rowIdleBefore, t.median(rowIdleBefore, "16"), 0.4),
		atMost("16 hosts: resident memory, MB", t.median(rowResident, "16"), 60),
		atMost("32 hosts: "+rowIdleAll, t.median(rowIdleAll, "32"), 0.7),
	}, func(t target) bool { return !t.Known })
	return r, nil
}

// measureIdle fills the column of one size.
func measureIdle(ctx context.Context, o *options, hosts int, t *table) (err error) {
	add := func(row string, value float64) { t.add(row, strconv.Itoa(hosts), value) }
	c, old := &idleCluster{testbed: testbed{ctx: ctx}}, &idleCluster{testbed: testbed{ctx: ctx, baseline: o.baseline}}
	defer func() { err = errors.Join(err, c.close(), old.close()) }()
	if o.userspace {
		c.user = &userRouter{Way: dpr.L2}
	}
	if err := c.build(hosts); err != nil {
		return err
	}
	if err := c.crowd(c.hosts[0]); err != nil {
		return err
	}
	took, err := c.startRouters()
	if err != nil {
		return err
	}
	add(rowJoined, took.Seconds())
	if o.baseline != "" && hosts == comparedHosts {
		if err := old.build(hosts); err != nil {
			return err
		}
		if _, err := old.startRouters(); err != nil {
			return err
		}
	}
	if err := c.pause(syncTime); err != nil {
		return err
	}
	// All are watched in the same seconds, so that whatever else the machine does affects all.
	for range o.rounds {
		cores, err := watchCPU(slices.Concat(c.forwarder, old.forwarder), func() error { return c.pause(time.Duration(o.seconds * float64(time.Second))) })
		if err != nil {
			return err
		}
		plain := cores[1:hosts].mean()
		add(rowIdle, 100*plain)
		add(rowIdleAll, cores[:hosts].mean()*float64(hosts))
		add(rowCrowded, cores[0]/plain)
		if len(cores) > hosts {
			add(rowIdleBefore, plain/cores[hosts:].mean())
		}
	}
	memory, err := residentMemory(withWorkers(c.forwarder))
	if err != nil {
		return err
	}
	add(rowResident, memory/float64(hosts)/1e6)
	if err := old.close(); err != nil {
		return err
	}
	idle := t.median(rowIdle, strconv.Itoa(hosts)) / 100
	if err := c.measureRestart(add, idle); err != nil {
		return err
	}
	if hosts >= dyingHosts {
		if err := c.measureDeath(add, idle); err != nil {
			return err
		}
	}
	imbalance, err := c.measureBalance()
	add(rowImbalance, imbalance)
	return errors.Join(err, c.forwards())
}

// watchCPU returns how many cores each process uses during a call.
func watchCPU(children []*child, during func() error) (cores samples, err error) {
	cores = make(samples, len(children))
	read := func(sign float64) {
		for i, c := range children {
			seconds, failed := processCPU([]int{c.cmd.Process.Pid})
			cores[i], err = cores[i]+sign*seconds, errors.Join(err, failed)
		}
	}
	began := time.Now()
	read(-1)
	err = errors.Join(err, during())
	read(1)
	for i := range cores {
		cores[i] /= time.Since(began).Seconds()
	}
	return cores, err
}

func (s samples) mean() (mean float64) {
	for _, x := range s {
		mean += x / float64(len(s))
	}
	return mean
}

// An idleCluster is hosts with a router each, and a server that says its host's number.
type idleCluster struct {
	testbed
	hosts   []*host
	sockets []io.Closer
}

func (c *idleCluster) build(hosts int) (err error) {
	if c.lab, err = lab.New(lab.Config{}); err != nil {
		return err
	}
	if c.client, err = c.addHost("client", port(0, gatewayNumber)); err != nil {
		return err
	}
	for i := range hosts {
		h, err := c.addHost(fmt.Sprintf("h%d", i+1), port(0, i+1))
		if err != nil {
			return err
		}
		c.hosts = append(c.hosts, h)
		if c.baseline != "" {
			if h.cgroup, err = newCgroup(); err != nil {
				return err
			}
		}
		if err := errors.Join(c.serveNumber(h, byte(i)), addNeighbours(h, hosts)); err != nil {
			return err
		}
	}
	return nil
}

func (c *idleCluster) serveNumber(h *host, number byte) error {
	ln, err := h.Listen("tcp", fmt.Sprintf(":%d", httpPort))
	if err != nil {
		return err
	}
	c.sockets = append(c.sockets, ln)
	go acceptAll(ln, func(conn net.Conn) {
		conn.Write([]byte{number})
		io.Copy(io.Discard, conn)
	})
	return nil
}

// addNeighbours gives a host permanent entries for the others. All namespaces share one table, which has room
// for only 1024 of other kinds.
func addNeighbours(h *host, hosts int) error {
	link, err := h.Netlink().LinkByName("eth0")
	for i := 0; i < hosts && err == nil; i++ {
		p := port(0, i+1)
		err = h.Netlink().NeighSet(&netlink.Neigh{LinkIndex: link.Attrs().Index, State: netlink.NUD_PERMANENT, IP: p.Addrs[0].Addr().AsSlice(), HardwareAddr: p.MAC})
	}
	return err
}

// crowd gives a host the interfaces, routes and sockets of other programs, as on a node of Kubernetes.
func (c *idleCluster) crowd(h *host) error {
	for i := range crowdLinks / 2 {
		if err := h.Netlink().LinkAdd(&netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: fmt.Sprintf("pod%d", i)}, PeerName: fmt.Sprintf("in%d", i)}); err != nil {
			return err
		}
	}
	for i := range crowdRoutes {
		if err := h.AddRoute(netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0}), 24), c.client.Addr4()); err != nil {
			return err
		}
	}
	const firstPort = 20000
	for i := range crowdSockets / 2 {
		ln, err := h.Listen("tcp", fmt.Sprintf(":%d", firstPort+i))
		if err != nil {
			return err
		}
		c.sockets = append(c.sockets, ln)
		conn, err := h.ListenPacket("udp", fmt.Sprintf(":%d", firstPort+i))
		if err != nil {
			return err
		}
		c.sockets = append(c.sockets, conn)
	}
	return nil
}

// startRouters starts all routers, and returns the time from the last start until each can redirect to all others.
func (c *idleCluster) startRouters() (time.Duration, error) {
	for i := range c.hosts {
		r, err := c.startRouter(i)
		if err != nil {
			return 0, err
		}
		c.forwarder = append(c.forwarder, r)
		// Loading the programs takes a moment of a whole core, and real hosts do not share theirs.
		if err := c.awaitOpen(i); err != nil {
			return 0, err
		}
	}
	began := time.Now()
	for _, r := range c.forwarder {
		if err := r.awaitReady(c.ctx); err != nil {
			return 0, err
		}
	}
	return time.Since(began), nil
}

func (c *idleCluster) startRouter(i int) (*child, error) {
	h := c.hosts[i]
	r := &routerRole{ID: h.Name(), Addr: h.Addr4(), Policy: "least-connections", User: c.user}
	if c.baseline != "" {
		r.Policy = "random" // all versions know this name
	}
	for _, peer := range c.hosts {
		r.Peers = append(r.Peers, netip.AddrPortFrom(peer.Addr4(), reportPort))
	}
	return startRole(h.Host, "router", role{Router: r, Cgroup: h.cgroup, program: c.baseline})
}

// awaitOpen waits until the i-th router has opened its port for reports.
func (c *idleCluster) awaitOpen(i int) error {
	for deadline := time.Now().Add(startTimeout); time.Now().Before(deadline); {
		sockets, _ := os.ReadFile(fmt.Sprintf("/proc/%d/net/udp6", c.forwarder[i].cmd.Process.Pid)) // empty if it has ended
		if bytes.Contains(sockets, fmt.Appendf(nil, ":%04X ", reportPort)) {
			return nil
		}
		if err := errors.Join(c.forwards(), c.pause(20*time.Millisecond)); err != nil {
			return err
		}
	}
	return fmt.Errorf("%s: no port for reports after %v", c.forwarder[i].what, startTimeout)
}

// measureRestart replaces the last router. idle is how many cores a router takes anyway.
func (c *idleCluster) measureRestart(add func(row string, value float64), idle float64) error {
	last, began := len(c.hosts)-1, time.Now()
	cores, err := watchCPU(c.forwarder[:last], func() (err error) {
		if err := c.forwarder[last].stop(); err != nil {
			return err
		}
		started := time.Now()
		r, err := c.startRouter(last)
		if err != nil {
			return err
		}
		c.forwarder[last] = r
		if err := r.awaitReady(c.ctx); err != nil {
			return err
		}
		add(rowRejoined, time.Since(started).Seconds())
		return c.pause(syncTime)
	})
	add(rowRestart, (cores.mean()-idle)*float64(time.Since(began).Milliseconds()))
	return err
}

// measureDeath switches the last host off. idle is how many cores a router takes anyway.
func (c *idleCluster) measureDeath(add func(row string, value float64), idle float64) error {
	last := len(c.hosts) - 1
	if err := errors.Join(c.lab.PowerOff(c.hosts[last].Host), c.forwarder[last].stop()); err != nil {
		return err
	}
	c.hosts, c.forwarder = c.hosts[:last], c.forwarder[:last]
	during, err := watchCPU(c.forwarder, func() error { return c.pause(deathTime) })
	add(rowDeath, (during.mean()-idle)*float64(deathTime.Milliseconds()))
	after, failed := watchCPU(c.forwarder, func() error { return c.pause(syncTime) })
	add(rowAfter, 100*after.mean())
	return errors.Join(err, failed)
}

// measureBalance dials eight connections for each host, all at the second, and keeps them open. It returns the
// number of the busiest host, divided by the mean.
func (c *idleCluster) measureBalance() (float64, error) {
	const each = 8
	ctx, cancel := context.WithTimeout(c.ctx, startTimeout)
	defer cancel()
	served := make([]int, len(c.hosts))
	for range each * len(c.hosts) {
		conn, err := c.client.DialContext(ctx, "tcp", netip.AddrPortFrom(c.hosts[1].Addr4(), httpPort).String())
		if err != nil {
			return 0, err
		}
		c.sockets = append(c.sockets, conn)
		var number [1]byte
		conn.SetDeadline(time.Now().Add(startTimeout))
		if _, err := io.ReadFull(conn, number[:]); err != nil {
			return 0, err
		}
		served[number[0]]++
	}
	return float64(slices.Max(served)) / each, nil
}

// close ends everything that is running, and removes everything that was created. It may be called again.
func (c *idleCluster) close() error {
	for _, s := range c.sockets {
		s.Close()
	}
	for _, r := range c.forwarder {
		r.cmd.Process.Kill() // nothing is pinned, and each that stops in order would ask all others
	}
	errs := []error{c.testbed.close()}
	for _, h := range c.hosts {
		if h.cgroup != "" {
			errs = append(errs, os.Remove(h.cgroup))
		}
	}
	*c = idleCluster{}
	return errors.Join(errs...)
}
