package main

import (
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/relayout"
)

// An event is something that happens to a cluster under load.
type event struct {
	name    string // for -events
	what    string
	do      func(c *cluster) error
	hosts   int  // 0 means four
	short   bool // part of the short form, too
	forGood bool // hosts or addresses do not return
	removes bool // an address is removed, and nobody has to reset its connections
	apart   bool // the hosts' node addresses are not those that clients dial
}

var events = []event{
	{name: "none", what: "nothing happens", do: func(c *cluster) error { return c.pause(3 * time.Second) }},
	{name: "kill", what: "every router in turn killed, started 2 s later", short: true, do: inTurn(func(c *cluster, i int) error {
		return c.restart(i, syscall.SIGKILL, c.after(2))
	})},
	{name: "stop", what: "every router in turn stopped, started again", do: inTurn(func(c *cluster, i int) error {
		return c.restart(i, syscall.SIGTERM, c.after(0))
	})},
	{name: "layout", what: "every router in turn replaced by a build with different BPF maps", do: inTurn(func(c *cluster, i int) error {
		return c.restart(i, syscall.SIGTERM, func() error { return relayout.Relayout(c.pin(i)) })
	})},
	{name: "away", what: "the first router killed, started 15 s later", do: func(c *cluster) error {
		return c.restart(0, syscall.SIGKILL, c.after(15))
	}},
	stopped(3), stopped(12), stopped(60),
	frozen(3), frozen(12), frozen(60),
	switchAway(8), switchAway(60),
	{name: "cable", what: "the first host's cable unplugged for 20 s", do: func(c *cluster) error { return c.unplug(20, c.hosts[0].Host) }},
	split("split13", 1, 8), split("split22", 2, 8), split("split60", 2, 60),
	{name: "reports", what: "all load reports lost for 60 s", do: func(c *cluster) error {
		return c.lose(60, lab.Loss{UDPPort: reportPort})
	}},
	{name: "deaf", what: "the first host receives no load reports for 60 s", do: func(c *cluster) error {
		return c.lose(60, lab.Loss{UDPPort: reportPort, To: c.powered()[:1]})
	}},
	{name: "loss", what: "3 % of all packets lost for 30 s", do: func(c *cluster) error {
		return c.lose(30, lab.Loss{OneIn: 33})
	}},
	{name: "clock", what: "the first host's clock, an hour ahead, corrected before its router crashes", do: (*cluster).setClockRight},
	{name: "dead", what: "the first host loses power for good", short: true, forGood: true, do: dead(0)},
	reboot(1), reboot(20), reboot(70),
	{name: "dead2", what: "the first of two hosts loses power for good", hosts: 2, forGood: true, do: dead(0)},
	{name: "dead5", what: "the first two of five hosts lose power for good", hosts: 5, forGood: true, do: dead(0, 1)},
	{name: "server", what: "a host that no client dials loses power for good", forGood: true, do: dead(3)},
	{name: "removed", what: "the first host's address removed", forGood: true, removes: true, do: (*cluster).removeAddress},
	{name: "changed", what: "the first host's address replaced by another", forGood: true, removes: true, do: func(c *cluster) error {
		return errors.Join(c.removeAddress(), c.address(c.hosts[0].Netlink().AddrAdd, 100))
	}},
	{name: "service", what: "the first host's address removed, but not its node address", forGood: true, removes: true, apart: true, do: func(c *cluster) error {
		c.removed.Store(true)
		c.doom(func(s *session) bool {
			return servedBy(0)(s) || s.conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap() == c.addrs[0]
		})
		return c.address(c.hosts[0].Netlink().AddrDel, 1)
	}},
	{name: "ports", what: "the second host's tunnel and channel ports closed for 40 s", do: func(c *cluster) error {
		to := c.powered()[1:2]
		return c.lose(40, lab.Loss{UDPPort: gue.Port, To: to}, lab.Loss{TCPPort: gue.Port, To: to})
	}},
}

func inTurn(do func(*cluster, int) error) func(*cluster) error {
	return func(c *cluster) error {
		for i := range c.hosts {
			if err := do(c, i); err != nil {
				return err
			}
		}
		return nil
	}
}

// after returns a function that waits for this many seconds.
func (c *cluster) after(seconds int) func() error {
	return func() error { return c.pause(time.Duration(seconds) * time.Second) }
}

func stopped(seconds int) event {
	return event{
		name: fmt.Sprintf("stopped%d", seconds), what: fmt.Sprintf("the first router stopped, started %d s later", seconds),
		do: func(c *cluster) error { return c.restart(0, syscall.SIGTERM, c.after(seconds)) },
	}
}

func frozen(seconds int) event {
	return event{
		name: fmt.Sprintf("frozen%d", seconds), what: fmt.Sprintf("the first router frozen for %d s", seconds), short: seconds == 3,
		do: func(c *cluster) error {
			router := c.forwarder[0].cmd.Process
			return errors.Join(router.Signal(syscall.SIGSTOP), c.after(seconds)(), router.Signal(syscall.SIGCONT))
		},
	}
}

func switchAway(seconds int) event {
	return event{
		name: fmt.Sprintf("switch%d", seconds), what: fmt.Sprintf("the switch down for %d s", seconds), short: seconds == 8,
		do: func(c *cluster) error { return c.unplug(seconds, append(c.powered(), c.client.Host)...) },
	}
}

// unplug unplugs the cables of the hosts for this many seconds.
func (c *cluster) unplug(seconds int, hosts ...*lab.Host) error {
	for _, h := range hosts {
		if err := c.lab.SetLink(h, false); err != nil {
			return err
		}
	}
	err := c.after(seconds)()
	for _, h := range hosts {
		err = errors.Join(err, c.lab.SetLink(h, true))
	}
	return err
}

// split separates the first n hosts from the others.
func split(name string, n, seconds int) event {
	return event{
		name: name, what: fmt.Sprintf("the network split between %d and %d hosts for %d s", n, 4-n, seconds),
		do: func(c *cluster) error {
			some, others := c.powered()[:n], c.powered()[n:]
			return c.lose(seconds, lab.Loss{From: some, To: others}, lab.Loss{From: others, To: some})
		},
	}
}

// lose makes the switch drop packets for this many seconds.
func (c *cluster) lose(seconds int, losses ...lab.Loss) error {
	return errors.Join(c.lab.SetLosses(losses...), c.after(seconds)(), c.lab.SetLosses())
}

// setClockRight restarts the first router with a clock that is an hour ahead, and after a crash with the
// correct time. The others then take its reports for old ones, until they consider the first process dead.
func (c *cluster) setClockRight() error {
	c.ahead = time.Hour
	if err := c.restart(0, syscall.SIGTERM, c.after(0)); err != nil {
		return err
	}
	c.ahead = 0
	return errors.Join(c.restart(0, syscall.SIGKILL, c.after(0)), c.after(10)())
}

// dead switches off the hosts.
func dead(hosts ...int) func(*cluster) error {
	return func(c *cluster) (err error) {
		for _, i := range hosts {
			err = errors.Join(err, c.powerOff(i))
		}
		return err
	}
}

// reboot switches the first host off and on again. After one second its address is just moving, after 20 it
// is missing, and after 70 dead.
func reboot(seconds int) event {
	return event{
		name: fmt.Sprintf("reboot%d", seconds), what: fmt.Sprintf("the first host without power for %d s, its router 3 s after its kernel", seconds),
		do: func(c *cluster) error {
			for _, step := range []func() error{
				func() error { return c.powerOff(0) }, c.after(seconds),
				func() error { return c.boot(0) }, c.after(3),
				func() error { return c.startHost(0) },
			} {
				if err := step(); err != nil {
					return err
				}
			}
			return c.awaitRouter(0)
		},
	}
}

// removeAddress removes the first host's address. The connections that it serves cannot go on. Those
// that it has redirected must, since it is the node address and a peer takes it over.
func (c *cluster) removeAddress() error {
	c.doom(servedBy(0))
	return c.address(c.hosts[0].Netlink().AddrDel, 1)
}

// address adds or deletes the addresses with a number on the first host.
func (c *cluster) address(change func(netlink.Link, *netlink.Addr) error, number int) error {
	link, err := c.hosts[0].Netlink().LinkByName("eth0")
	if err != nil {
		return err
	}
	for _, p := range port(0, number).Addrs {
		err = errors.Join(err, change(link, &netlink.Addr{IPNet: &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}}))
	}
	// The client would keep using the host's MAC address as long as it gets answers. A router does not.
	if link, _ = c.client.Netlink().LinkByName("eth0"); link != nil {
		_ = c.client.Netlink().NeighDel(&netlink.Neigh{LinkIndex: link.Attrs().Index, IP: c.addrs[0].AsSlice()}) // it may be gone already
	}
	return err
}
