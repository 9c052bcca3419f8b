package main

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

// An event is something that happens to a cluster under load.
type event struct {
	name            string // for -events
	description     string
	do              func(c *faultCluster) error
	hosts           int  // 0 means four
	maxFlows        int  // 0 means the routers' default
	short           bool // part of the short form, too
	permanent       bool // hosts or paths do not return before they are given up
	forbidsTakeover bool // each host is heard by some of its peers throughout, so none may be taken over
	deploys         bool // the first server closes its parked connections, and their clients dial again
}

// events begin with those that take longest, so that a parallel run ends early.
var events = []event{
	{name: "split60", description: "the network split between 2 and 2 hosts for 60 s", do: func(c *faultCluster) error {
		return c.separate(60, c.Hosts[:2], c.Hosts[2:])
	}},
	{name: "partial", description: "the first two hosts isolated from each other for 40 s", permanent: true, forbidsTakeover: true, do: (*faultCluster).splitPartially},
	{name: "reboot20", description: "the first host without power for 20 s, its router 3 s after its kernel", do: (*faultCluster).reboot},
	{name: "kill", description: "every router in turn killed, started 2 s later", short: true, do: inTurn(func(c *faultCluster, i int) error {
		return c.restartRouter(i, syscall.SIGKILL, c.sleepFunc(2))
	})},
	{name: "dead", description: "the first host loses power for good", short: true, permanent: true, do: func(c *faultCluster) error { return c.powerOff(0) }},
	{name: "switch8", description: "the switch down for 8 s", short: true, do: func(c *faultCluster) error {
		return c.unplug(8, append(c.poweredHosts(), c.client)...)
	}},
	{name: "reload", description: fmt.Sprintf("the first router reloaded %d times", reloads), do: (*faultCluster).reloadOften},
	{name: "deploy", description: "the first host drained, its server restarted, the drain ended", deploys: true, do: (*faultCluster).deploy},
	{name: "stop", description: "every router in turn stopped, started again", do: inTurn(func(c *faultCluster, i int) error {
		return c.restartRouter(i, syscall.SIGTERM, c.sleepFunc(0))
	})},
	{name: "frozen3", description: "the first router frozen for 3 s", short: true, do: func(c *faultCluster) error {
		router := c.Routers[0]
		return errors.Join(router.Signal(syscall.SIGSTOP), c.sleepFunc(3)(), router.Signal(syscall.SIGCONT))
	}},
	{name: "none", description: "nothing happens", do: func(c *faultCluster) error { return c.Sleep(3 * time.Second) }},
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

// inOrder calls the steps until one fails.
func inOrder(steps ...func() error) error {
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// sleepFunc returns a function that waits for this many seconds.
func (c *faultCluster) sleepFunc(seconds int) func() error {
	return func() error { return c.Sleep(time.Duration(seconds) * time.Second) }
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
	return c.separate(40, c.Hosts[:1], c.Hosts[1:2])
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

// separate makes the switch drop all frames between two groups of hosts for this many seconds.
func (c *faultCluster) separate(seconds int, some, others []*lab.Host) error {
	err := c.SetLosses(lab.Loss{From: some, To: others}, lab.Loss{From: others, To: some})
	return errors.Join(err, c.sleepFunc(seconds)(), c.SetLosses())
}

// reboot switches the first host off, and on again when its peers find it unreachable, but not yet dead.
func (c *faultCluster) reboot() error {
	return inOrder(
		func() error { return c.powerOff(0) }, c.sleepFunc(20),
		func() error { return c.powerOn(0) }, c.sleepFunc(3),
		func() error { return c.startHost(0) },
		func() error { return c.awaitRouter(0) },
		func() error { return c.awaitSync(0) },
	)
}
