package main

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/relayout"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// An event is something that happens to a cluster under load.
type event struct {
	name              string // for -events
	description       string
	do                func(c *faultCluster) error
	seconds           int  // roughly until its connections have recovered, so that long events can start first
	hosts             int  // 0 means four
	maxFlows          int  // 0 means the routers' default
	short             bool // part of the short form, too
	permanent         bool // hosts, addresses or paths do not return before they are given up
	removesAddress    bool // an address is removed, and nobody has to reset its connections
	separateNodeAddrs bool // the hosts' node addresses are not those that clients dial
	forbidsTakeover   bool // each host is heard by some of its peers throughout, so none may be taken over
	deploys           bool // the first server closes its parked connections, and their clients dial again
	ipv6              bool // it uses IPv6 even without -6
	needsBPF          bool
}

var events = []event{
	{name: "none", description: "nothing happens", do: func(c *faultCluster) error { return c.Sleep(3 * time.Second) }},
	{name: "reload", description: fmt.Sprintf("the first router reloaded %d times", reloads), seconds: 15, do: (*faultCluster).reloadOften},
	{name: "deploy", description: "the first host drained, its server restarted, the drain ended", seconds: 10, deploys: true, do: (*faultCluster).deploy},
	{name: "kill", description: "every router in turn killed, started 2 s later", seconds: 20, short: true, do: inTurn(func(c *faultCluster, i int) error {
		return c.restartRouter(i, syscall.SIGKILL, c.sleepFunc(2))
	})},
	{name: "stop", description: "every router in turn stopped, started again", seconds: 10, do: inTurn(func(c *faultCluster, i int) error {
		return c.restartRouter(i, syscall.SIGTERM, c.sleepFunc(0))
	})},
	{name: "layout", description: "every router in turn replaced by a build with different BPF maps", seconds: 10, needsBPF: true, do: inTurn(func(c *faultCluster, i int) error {
		return c.restartRouter(i, syscall.SIGTERM, func() error { return relayout.Relayout(c.pinDir(i)) })
	})},
	{name: "away", description: "the first router killed, started 15 s later", seconds: 15, do: func(c *faultCluster) error {
		return c.restartRouter(0, syscall.SIGKILL, c.sleepFunc(15))
	}},
	routerStopped(3), routerStopped(12), routerStopped(60),
	routerFrozen(3), routerFrozen(12), routerFrozen(60),
	switchDown(8), switchDown(60),
	{name: "cable", description: "the first host's cable unplugged for 20 s", seconds: 30, do: func(c *faultCluster) error {
		c.expectCutoff(servedBy(0))
		return c.unplug(20, c.Hosts[0])
	}},
	partition("split13", 1, 8), partition("split22", 2, 8), partition("split60", 2, 60),
	{name: "partial", description: "the first two hosts isolated from each other for 40 s", seconds: 40, permanent: true, forbidsTakeover: true, do: (*faultCluster).splitPartially},
	{name: "partial6", description: "the first two hosts isolated from each other for 40 s, over IPv6", seconds: 40, permanent: true, forbidsTakeover: true, ipv6: true, do: (*faultCluster).splitPartially},
	{name: "reports", description: "all load reports lost for 60 s", seconds: 60, do: func(c *faultCluster) error {
		return c.dropPackets(60, lab.Loss{UDPPort: reports.DefaultPort})
	}},
	{name: "deaf", description: "the first host receives no load reports for 60 s", seconds: 60, do: func(c *faultCluster) error {
		return c.dropPackets(60, lab.Loss{UDPPort: reports.DefaultPort, To: c.poweredHosts()[:1]})
	}},
	{name: "loss", description: "3 % of all packets lost for 30 s", seconds: 30, do: func(c *faultCluster) error {
		return c.dropPackets(30, lab.Loss{OneIn: 33})
	}},
	{name: "lossy", description: "a third of the packets for a host that no client dials lost for 30 s", seconds: 40, forbidsTakeover: true, do: (*faultCluster).loseAtLastHost},
	{name: "clock", description: "the first host's clock, an hour ahead, corrected before its router crashes", seconds: 15, do: (*faultCluster).correctClock},
	{name: "dead", description: "the first host loses power for good", short: true, seconds: 20, permanent: true, do: powerOffHosts(0)},
	reboot(1), reboot(20), reboot(70),
	{name: "dead2", description: "the first of two hosts loses power for good", hosts: 2, seconds: 20, permanent: true, do: powerOffHosts(0)},
	{name: "dead5", description: "the first two of five hosts lose power for good", hosts: 5, seconds: 20, permanent: true, do: powerOffHosts(0, 1)},
	{name: "server", description: "a host that no client dials loses power for good", seconds: 20, permanent: true, do: powerOffHosts(3)},
	{name: "removed", description: "the first host's address removed", permanent: true, removesAddress: true, do: (*faultCluster).removeAddress},
	{name: "changed", description: "the first host's address replaced by another", permanent: true, removesAddress: true, do: func(c *faultCluster) error {
		return errors.Join(c.removeAddress(), c.changeAddress(c.Hosts[0].Netlink().AddrAdd, 100))
	}},
	{name: "service", description: "the first host's address removed, but not its node address", permanent: true, removesAddress: true, separateNodeAddrs: true, do: func(c *faultCluster) error {
		c.firstIsRemoved.Store(true)
		c.expectLoss(func(server byte, frontend netip.Addr) bool {
			return server == serverName(0) || frontend == c.frontends[0]
		})
		return c.changeAddress(c.Hosts[0].Netlink().AddrDel, 1)
	}},
	{name: "ports", description: "the second host's tunnel and control ports closed for 40 s", seconds: 40, do: func(c *faultCluster) error {
		to := c.poweredHosts()[1:2]
		return c.dropPackets(40, lab.Loss{UDPPort: gue.Port, To: to}, lab.Loss{TCPPort: gue.Port, To: to})
	}},
}

func inTurn(do func(*faultCluster, int) error) func(*faultCluster) error {
	return func(c *faultCluster) error {
		for i := range c.Hosts {
			if err := do(c, i); err != nil {
				return err
			}
		}
		return nil
	}
}

// sleepFunc returns a function that waits for this many seconds.
func (c *faultCluster) sleepFunc(seconds int) func() error {
	return func() error { return c.Sleep(time.Duration(seconds) * time.Second) }
}

func routerStopped(seconds int) event {
	return event{
		name: fmt.Sprintf("stopped%d", seconds), description: fmt.Sprintf("the first router stopped, started %d s later", seconds), seconds: seconds,
		do: func(c *faultCluster) error { return c.restartRouter(0, syscall.SIGTERM, c.sleepFunc(seconds)) },
	}
}

func routerFrozen(seconds int) event {
	return event{
		name: fmt.Sprintf("frozen%d", seconds), description: fmt.Sprintf("the first router frozen for %d s", seconds), seconds: seconds, short: seconds == 3,
		do: func(c *faultCluster) error {
			router := c.Routers[0]
			return errors.Join(router.Signal(syscall.SIGSTOP), c.sleepFunc(seconds)(), router.Signal(syscall.SIGCONT))
		},
	}
}

func switchDown(seconds int) event {
	return event{
		name: fmt.Sprintf("switch%d", seconds), description: fmt.Sprintf("the switch down for %d s", seconds), seconds: 2 * seconds, short: seconds == 8,
		do: func(c *faultCluster) error { return c.unplug(seconds, append(c.poweredHosts(), c.client)...) },
	}
}

// unplug unplugs the cables of the hosts for this many seconds.
func (c *faultCluster) unplug(seconds int, hosts ...*lab.Host) error {
	for _, h := range hosts {
		if err := c.SetLink(h, false); err != nil {
			return err
		}
	}
	err := c.sleepFunc(seconds)()
	for _, h := range hosts {
		err = errors.Join(err, c.SetLink(h, true))
	}
	return err
}

// partition separates the first n hosts from the others.
func partition(name string, n, seconds int) event {
	return event{
		name: name, description: fmt.Sprintf("the network split between %d and %d hosts for %d s", n, 4-n, seconds), seconds: 2 * seconds,
		do: func(c *faultCluster) error {
			some, others := c.poweredHosts()[:n], c.poweredHosts()[n:]
			if n == 1 { // without a majority, no side acts
				c.expectCutoff(servedBy(0))
			}
			return c.dropPackets(seconds, lab.Loss{From: some, To: others}, lab.Loss{From: others, To: some})
		},
	}
}

// splitPartially makes the switch drop all frames between the first two hosts, including those of ARP and neighbour
// discovery. Both still reach the other hosts and the client. That lasts long enough for each to declare the other dead.
func (c *faultCluster) splitPartially() error {
	crossesCut := func(server byte, frontend netip.Addr) bool {
		switch frontend {
		case c.frontends[0]:
			return server == serverName(1)
		case c.frontends[1]:
			return server == serverName(0)
		}
		return false
	}
	c.expectTCPLoss(crossesCut)
	c.expectCutoff(crossesCut)
	first := c.Hosts[:1]
	second := c.Hosts[1:2]
	return c.dropPackets(40, lab.Loss{From: first, To: second}, lab.Loss{From: second, To: first})
}

// loseAtLastHost makes the switch drop a third of the frames for the last host. It returns an error if that host still
// gets new connections after 10 s.
func (c *faultCluster) loseAtLastHost() (err error) {
	last := len(c.Hosts) - 1
	defer func() { err = errors.Join(err, c.SetLosses()) }()
	if err := errors.Join(c.SetLosses(lab.Loss{To: c.Hosts[last:], OneIn: 3}), c.Sleep(10*time.Second)); err != nil {
		return err
	}
	for range 200 {
		name, err := c.callServer(c.client, c.frontends[0], cmdName, 1)
		if err != nil {
			return err
		}
		if name[0] == serverName(last) {
			return errors.New("the lossy host still gets new connections")
		}
		if err := c.Sleep(100 * time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}

// checkNoTakeover returns an error if one of the running routers has ever announced a takeover.
func (c *faultCluster) checkNoTakeover() (err error) {
	for i, router := range c.Routers {
		if n := strings.Count(router.Output(), "event=address-taken"); n > 0 {
			err = errors.Join(err, fmt.Errorf("%s has taken over a host that others could hear (takeovers: %d)", c.Hosts[i].Name(), n))
		}
	}
	return err
}

// dropPackets makes the switch drop packets for this many seconds.
func (c *faultCluster) dropPackets(seconds int, losses ...lab.Loss) error {
	return errors.Join(c.SetLosses(losses...), c.sleepFunc(seconds)(), c.SetLosses())
}

// correctClock restarts the first router with a clock that is an hour ahead, and after a crash with the
// correct time. The others then ignore its reports as old, until they consider the first process dead.
func (c *faultCluster) correctClock() error {
	c.clockOffset = time.Hour
	if err := c.restartRouter(0, syscall.SIGTERM, c.sleepFunc(0)); err != nil {
		return err
	}
	c.clockOffset = 0
	return errors.Join(c.restartRouter(0, syscall.SIGKILL, c.sleepFunc(0)), c.sleepFunc(10)())
}

// powerOffHosts switches off the hosts.
func powerOffHosts(hosts ...int) func(*faultCluster) error {
	return func(c *faultCluster) (err error) {
		for _, i := range hosts {
			err = errors.Join(err, c.powerOff(i))
		}
		return err
	}
}

// reboot switches the first host off and on again. After one second its address is being taken over, after 20
// it is unreachable, and after 70 dead.
func reboot(seconds int) event {
	return event{
		name: fmt.Sprintf("reboot%d", seconds), description: fmt.Sprintf("the first host without power for %d s, its router 3 s after its kernel", seconds),
		seconds: seconds + 15,
		do: func(c *faultCluster) error {
			for _, step := range []func() error{
				func() error { return c.powerOff(0) }, c.sleepFunc(seconds),
				func() error { return c.powerOn(0) }, c.sleepFunc(3),
				func() error { return c.startHost(0) },
				func() error { return c.awaitRouter(0) },
			} {
				if err := step(); err != nil {
					return err
				}
			}
			return c.awaitSync(0)
		},
	}
}

// removeAddress removes the first host's address. The connections that it serves cannot go on. Those
// that it has redirected must, since it is the node address and a peer takes it over.
func (c *faultCluster) removeAddress() error {
	c.expectLoss(servedBy(0))
	return c.changeAddress(c.Hosts[0].Netlink().AddrDel, 1)
}

// changeAddress adds or deletes the addresses with a number on the first host.
func (c *faultCluster) changeAddress(change func(netlink.Link, *netlink.Addr) error, number int) error {
	link, err := c.Hosts[0].Netlink().LinkByName("eth0")
	if err != nil {
		return err
	}
	for _, p := range port(0, number).Addrs {
		err = errors.Join(err, change(link, &netlink.Addr{IPNet: &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}}))
	}
	// The client would keep using the host's MAC address as long as it gets replies. A gateway does not.
	if link, _ = c.client.Netlink().LinkByName("eth0"); link != nil {
		_ = c.client.Netlink().NeighDel(&netlink.Neigh{LinkIndex: link.Attrs().Index, IP: c.frontends[0].AsSlice()}) // it may be gone already
	}
	return err
}
