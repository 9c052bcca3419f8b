package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// A faultCluster is a world of hosts with a server and a router each. They hand connections to each other in
// turn. Its forwarder is the list of routers, in the order of the hosts.
type faultCluster struct {
	testbed
	hosts       []*host       // nil if switched off
	frontends   []netip.Addr  // what clients dial, in the same order
	pins        string        // a BPF file system, with a folder for each host
	nodeAddrs   []netip.Addr  // the node addresses
	removed     atomic.Bool   // the first of addrs is gone, so new connections dial the others
	clockOffset time.Duration // offset of the clock for routers that start now

	gossip         bool // instead of broadcast reports
	userspace      bool // instead of the BPF datapath
	containers     bool // whether servers run in containers
	containerCount int  // number of containers so far

	sessions []*session
	running  sync.WaitGroup
	stop     context.Context // ends the sessions normally
	end      context.CancelFunc
}

// newFaultCluster creates a cluster, and waits until each host hands connections to all others. After an error
// nothing is left behind.
func newFaultCluster(ctx context.Context, o *options, e *event) (*faultCluster, error) {
	hosts := cmp.Or(e.hosts, 4)
	c := &faultCluster{testbed: testbed{ctx: ctx}, gossip: o.gossip, userspace: o.userspace, containers: o.containers, hosts: make([]*host, hosts)}
	c.forwarder = make([]*child, hosts)
	family, network := 0, byte(0)
	if o.ipv6 {
		family = 1
	}
	if e.separateNodeAddrs {
		network = 1
	}
	for i := range hosts {
		c.frontends = append(c.frontends, port(0, i+1).Addrs[family].Addr())
		c.nodeAddrs = append(c.nodeAddrs, port(network, i+1).Addrs[family].Addr())
	}
	c.stop, c.end = context.WithCancel(context.Background())
	if err := c.build(); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

// gatewayNumber is the client's number. The client is the default gateway of all hosts, and always answers.
const gatewayNumber = 254

func (c *faultCluster) build() (err error) {
	if err := c.mount(); err != nil {
		return err
	}
	if c.dir, err = os.MkdirTemp("", "carom-faults-"); err != nil {
		return err
	}
	if c.lab, err = lab.New(lab.Config{}); err != nil {
		return err
	}
	if c.client, err = c.addHost("client", port(0, gatewayNumber)); err != nil {
		return err
	}
	for i := range c.hosts {
		if err := c.powerOn(i, false); err != nil {
			return err
		}
	}
	for i := range c.hosts {
		if err := c.startHost(i); err != nil {
			return err
		}
	}
	for i := range c.hosts {
		if err := c.awaitRouter(i); err != nil {
			return err
		}
	}
	return nil
}

func (c *faultCluster) mount() error {
	dir, err := os.MkdirTemp("", "carom-faults-")
	if err != nil {
		return err
	}
	if err := unix.Mount("bpf", dir, "bpf", 0, ""); err != nil {
		return errors.Join(fmt.Errorf("BPF file system at %s: %w", dir, err), os.Remove(dir))
	}
	c.pins = dir
	return nil
}

// powerOn adds the i-th host, on which only the kernel runs.
func (c *faultCluster) powerOn(i int, unplugged bool) error {
	p := port(0, i+1)
	p.Unplugged = unplugged
	if c.nodeAddrs[i] != c.frontends[i] {
		p.Addrs = append(p.Addrs, port(1, i+1).Addrs...)
	}
	h, err := c.addHost(fmt.Sprintf("h%d", i+1), p)
	if err != nil {
		return err
	}
	for _, a := range port(0, gatewayNumber).Addrs {
		if err := h.AddRoute(netip.PrefixFrom(a.Addr(), 0).Masked(), a.Addr()); err != nil {
			return err
		}
	}
	c.hosts[i] = h
	return os.Mkdir(c.pin(i), 0o700)
}

// powerOff removes the i-th host, with all state of its kernel.
func (c *faultCluster) powerOff(i int) error {
	h := c.hosts[i]
	c.hosts[i] = nil
	c.expectLoss(servedBy(i))
	return errors.Join(c.lab.PowerOff(h.Host), c.forwarder[i].stop(), os.RemoveAll(c.pin(i)))
}

// expectLoss notes that some sessions cannot go on.
func (c *faultCluster) expectLoss(is func(*session) bool) {
	for _, s := range c.sessions {
		if is(s) {
			s.lostAt = time.Now()
		}
	}
}

func servedBy(i int) func(*session) bool {
	return func(s *session) bool { return s.server == serverName(i) }
}

// startHost starts the i-th host's server and router.
func (c *faultCluster) startHost(i int) error {
	if err := c.serveWeb(i); err != nil {
		return err
	}
	return c.startRouter(i)
}

func (c *faultCluster) pin(i int) string { return filepath.Join(c.pins, string(serverName(i))) }

// serverName returns the name of the i-th host's server.
func serverName(i int) byte { return '1' + byte(i) }

func (c *faultCluster) startRouter(i int) (err error) {
	c.forwarder[i], err = startRole(c.hosts[i].Host, "router", role{Router: c.router(i)})
	return err
}

// boot switches the i-th host on again. Before its network is up it gets a guard, so that it resets no
// unknown connections until its router runs.
func (c *faultCluster) boot(i int) error {
	if err := c.powerOn(i, true); err != nil {
		return err
	}
	h, r := c.hosts[i].Host, c.router(i)
	r.Guard = true
	guard, err := startRole(h, "guard", role{Router: r})
	if err != nil {
		return err
	}
	return errors.Join(guard.wait(), c.lab.SetLink(h, true))
}

// router returns the role of the i-th host's router.
func (c *faultCluster) router(i int) *routerRole {
	r := &routerRole{ID: c.hosts[i].Name(), Addr: c.nodeAddrs[i], Dialled: c.frontends[i : i+1], Spread: true, Pin: c.pin(i), Ahead: c.clockOffset, Gossip: c.gossip}
	if c.userspace {
		r.User = &userRouter{}
	}
	for _, a := range c.nodeAddrs {
		r.Peers = append(r.Peers, netip.AddrPortFrom(a, reportPort))
	}
	return r
}

// awaitRouter waits until the i-th host has handed connections to all hosts that are switched on.
func (c *faultCluster) awaitRouter(i int) error {
	if err := c.forwarder[i].awaitReady(c.ctx); err != nil {
		return err
	}
	wanted := len(c.poweredHosts())
	answered := map[byte]bool{}
	for deadline := time.Now().Add(startTimeout); len(answered) < wanted; {
		if got, err := c.ask(c.client, c.frontends[i], cmdName, 1); err == nil {
			answered[got[0]] = true
		}
		if err := errors.Join(c.forwards(), c.pause(20*time.Millisecond)); err != nil {
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s hands over to %d of %d hosts after %v", c.hosts[i].Name(), len(answered), wanted, startTimeout)
		}
	}
	return nil
}

// poweredHosts returns the hosts that are switched on.
func (c *faultCluster) poweredHosts() (hosts []*lab.Host) {
	for _, h := range c.hosts {
		if h != nil {
			hosts = append(hosts, h.Host)
		}
	}
	return hosts
}

// forwards returns an error if a router has ended on a host that is switched on.
func (c *faultCluster) forwards() error {
	for i, h := range c.hosts {
		if h == nil {
			continue
		}
		if err := c.forwarder[i].lives(); err != nil {
			return err
		}
	}
	return nil
}

// restartRouter stops the i-th host's router with a signal, calls meanwhile, starts a new router, and waits until
// that hands connections to all hosts.
func (c *faultCluster) restartRouter(i int, by syscall.Signal, meanwhile func() error) error {
	c.forwarder[i].cmd.Process.Signal(by)
	if err := c.forwarder[i].stop(); err != nil {
		return err
	}
	if err := meanwhile(); err != nil {
		return err
	}
	if err := c.startRouter(i); err != nil {
		return err
	}
	return c.awaitRouter(i)
}

// frontendFor returns the address for the i-th connection. Three of four dial the first host. If there are more
// than two hosts, none dial the last one, which only serves.
func (c *faultCluster) frontendFor(i int) netip.Addr {
	if i%4 < 3 && !c.removed.Load() {
		return c.frontends[0]
	}
	others := c.frontends[1:max(2, len(c.frontends)-1)]
	return others[i/4%len(others)]
}

// close ends everything that is running, and removes everything that was created.
func (c *faultCluster) close() error {
	c.finishSessions(0)
	err := c.testbed.close()
	if c.pins != "" {
		err = errors.Join(err, unix.Unmount(c.pins, unix.MNT_DETACH), os.Remove(c.pins))
	}
	return err
}
