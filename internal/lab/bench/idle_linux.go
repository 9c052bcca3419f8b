package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"gonum.org/v1/gonum/stat"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// The rows of the table of idle clusters, whose columns are numbers of hosts.
const (
	rowIdle      = "a router, % of a core"
	rowMemory    = "anonymous memory and BPF maps, MB"
	rowCrowded   = "on a crowded host ÷ on others"
	rowRejoined  = "a restarted router reaches all after, s"
	rowImbalance = "connections of the busiest host ÷ mean"
)

var idleRows = []string{rowIdle, rowCrowded, rowMemory, rowRejoined, rowImbalance}

const (
	// syncTime lets the syncs end that follow a start.
	syncTime = 3 * time.Second
	// What other programs have on a crowded host.
	crowdLinks, crowdRoutes, crowdSockets = 200, 20_000, 2000
)

// runIdle measures clusters without traffic, one after another. Each router has two services, and sends its reports to
// each peer by unicast.
func runIdle(ctx context.Context, o *options) (*report, error) {
	o.seconds = cmp.Or(o.seconds, 3)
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
	return r, nil
}

// measureIdle fills the column of one size.
func measureIdle(ctx context.Context, o *options, hosts int, t *table) (err error) {
	add := func(row string, value float64) { t.add(row, strconv.Itoa(hosts), value) }
	base, err := newCluster(ctx, launch.Config{Hosts: hosts})
	if err != nil {
		return err
	}
	c := &idleCluster{cluster: base}
	defer func() { err = errors.Join(err, c.close()) }()
	for i, h := range c.Hosts {
		if err := errors.Join(c.serveNumber(h, byte(i)), addNeighbours(h, hosts)); err != nil {
			return err
		}
	}
	if err := c.addClutter(c.Hosts[0]); err != nil {
		return err
	}
	if err := c.startRouters(c.defaultRouter); err != nil {
		return err
	}
	if err := c.Sleep(syncTime); err != nil {
		return err
	}
	for range o.rounds {
		cores, err := watchCPU(c.Routers, func() error { return c.Sleep(toDuration(o.seconds)) })
		if err != nil {
			return err
		}
		uncrowded := cores[1:].mean()
		add(rowIdle, 100*uncrowded)
		add(rowCrowded, cores[0]/uncrowded)
	}
	memory, err := footprint(pidsOf(c.Routers)...)
	if err != nil {
		return err
	}
	add(rowMemory, memory/float64(hosts)/1e6)
	took, err := c.restartLastRouter()
	if err != nil {
		return err
	}
	add(rowRejoined, took.Seconds())
	imbalance, err := c.measureBalance()
	add(rowImbalance, imbalance)
	return errors.Join(err, c.Check())
}

// watchCPU returns how many cores each process uses during a call.
func watchCPU(children []*launch.Child, during func() error) (cores samples, err error) {
	cores = make(samples, len(children))
	read := func(sign float64) {
		for i, c := range children {
			seconds, failed := processCPU([]int{c.PID()})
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

func (s samples) mean() float64 { return stat.Mean(s, nil) }

// An idleCluster is hosts with a router each, and a server that sends its host's number.
type idleCluster struct{ cluster }

func (c *idleCluster) serveNumber(h *lab.Host, number byte) error {
	ln, err := c.listen(h, httpPort)
	if err != nil {
		return err
	}
	go acceptAll(ln, func(conn net.Conn) {
		conn.Write([]byte{number})
		io.Copy(io.Discard, conn)
	})
	return nil
}

// dialHost dials a host from an address, which may be nil. It returns the connection, and the number of its server.
func (c *idleCluster) dialHost(i int, from net.Addr) (_ *net.TCPConn, server int, err error) {
	dialer := net.Dialer{Timeout: launch.StartTimeout, LocalAddr: from}
	conn, err := c.client.DialWith(c.Context(), &dialer, "tcp", netip.AddrPortFrom(c.Hosts[i].Addr4(), httpPort).String())
	if err != nil {
		return nil, 0, err
	}
	conn.SetDeadline(time.Now().Add(launch.StartTimeout))
	var number [1]byte
	if _, err := io.ReadFull(conn, number[:]); err != nil {
		return nil, 0, errors.Join(err, conn.Close())
	}
	return conn.(*net.TCPConn), int(number[0]), nil
}

// addNeighbours gives a host permanent entries for the others. All namespaces share one table, which has room
// for only 1024 of other kinds.
func addNeighbours(h *lab.Host, hosts int) error {
	link, err := h.Netlink().LinkByName("eth0")
	for i := 0; i < hosts && err == nil; i++ {
		p := port(0, i+1)
		err = h.Netlink().NeighSet(&netlink.Neigh{LinkIndex: link.Attrs().Index, State: netlink.NUD_PERMANENT, IP: p.Addrs[0].Addr().AsSlice(), HardwareAddr: p.MAC})
	}
	return err
}

// addClutter gives a host the interfaces, routes and sockets of other programs, as on a node of Kubernetes.
// Its router costs no more than the others.
func (c *idleCluster) addClutter(h *lab.Host) error {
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
		if _, err := c.listen(h, firstPort+i); err != nil {
			return err
		}
		conn, err := h.ListenPacket("udp", fmt.Sprintf(":%d", firstPort+i))
		if err != nil {
			return err
		}
		c.sockets = append(c.sockets, conn)
	}
	return nil
}

// startRouters starts all routers, and waits until each can redirect to all others.
func (c *idleCluster) startRouters(role func(i int) *nodeRole) error {
	for i := range c.Hosts {
		if err := c.StartRouter(i, role(i)); err != nil {
			return err
		}
		// Loading the programs takes a moment of a whole core, and real hosts do not share theirs.
		if err := c.awaitOpen(i); err != nil {
			return err
		}
	}
	return c.AwaitReady(c.Routers...)
}

// awaitOpen waits until the i-th router has opened its port for reports.
func (c *idleCluster) awaitOpen(i int) error {
	return c.Await(launch.StartTimeout, func() error {
		sockets, _ := os.ReadFile(fmt.Sprintf("/proc/%d/net/udp6", c.Routers[i].PID())) // empty if it has ended
		if !bytes.Contains(sockets, fmt.Appendf(nil, ":%04X ", reports.DefaultPort)) {
			return fmt.Errorf("the router of %s has no port for reports", c.Hosts[i].Name())
		}
		return nil
	})
}

// restartLastRouter replaces the last router, and returns how long the next one takes to reach all peers.
func (c *idleCluster) restartLastRouter() (time.Duration, error) {
	last := len(c.Hosts) - 1
	if err := c.Stop(c.Routers[last], syscall.SIGTERM); err != nil {
		return 0, err
	}
	started := time.Now()
	if err := c.StartRouter(last, c.defaultRouter(last)); err != nil {
		return 0, err
	}
	if err := c.AwaitReady(c.Routers[last]); err != nil {
		return 0, err
	}
	took := time.Since(started)
	return took, c.Sleep(syncTime)
}

// measureBalance dials eight connections for each host, all at the second, and keeps them open. It returns the
// number of the busiest host, divided by the mean.
func (c *idleCluster) measureBalance() (float64, error) {
	const each = 8
	served := make([]int, len(c.Hosts))
	for range each * len(c.Hosts) {
		conn, server, err := c.dialHost(1, nil)
		if err != nil {
			return 0, err
		}
		c.sockets = append(c.sockets, conn)
		served[server]++
	}
	return float64(slices.Max(served)) / each, nil
}

// close removes the cluster.
func (c *idleCluster) close() error {
	c.Kill() // nothing is pinned, and each router that stops in order would query all others
	return c.cluster.close()
}
