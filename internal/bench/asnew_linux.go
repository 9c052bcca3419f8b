package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/view"
)

// recoveryLimit is how long each part of a cluster's recovery may take, once its connections have continued.
const recoveryLimit = 90 * time.Second

// printViews prints the router's view again and again, from the first SIGUSR1 on. Before that it would disturb
// the measurement.
func printViews(ctx context.Context, n *node.Node) {
	asked := make(chan os.Signal, 1)
	signal.Notify(asked, syscall.SIGUSR1)
	go func() {
		select {
		case <-asked:
		case <-ctx.Done():
		}
		for ; ctx.Err() == nil; time.Sleep(pacePeriod) {
			v := view.Of(n, "tcp")
			say(message{View: &v})
		}
	}()
}

// view returns the last view that a router has printed.
func (c *child) view() (v view.View, printed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last.View == nil {
		return v, false
	}
	return *c.last.View, true
}

// checkRecovery returns an error if anything of an event is left in the routers. The sessions must have ended.
func (c *faultCluster) checkRecovery(e *event) error {
	var live []int
	for i, h := range c.hosts {
		if h != nil && (i > 0 || !e.removesAddress) {
			live = append(live, i)
			if err := c.forwarder[i].cmd.Process.Signal(syscall.SIGUSR1); err != nil {
				return err
			}
		}
	}
	if err := c.awaitViews(live, "takes all live hosts for up", func(_ int, v view.View) bool {
		return !slices.ContainsFunc(live, func(i int) bool { return !slices.Contains(v.Up, c.hosts[i].Name()) })
	}); err != nil {
		return err
	}
	if err := c.checkRedirects(live); err != nil {
		return err
	}
	for _, i := range live {
		if err := c.client.AwaitReset(netip.AddrPortFrom(c.frontends[i], bulkPort), recoveryLimit); err != nil {
			return err
		}
	}
	if e.removesAddress {
		return nil // servers are not told about the connections of a removed address
	}
	return c.awaitViews(live, "counts no connection", func(_ int, v view.View) bool { return v.Conns == 0 })
}

// checkRedirects requires that each of the hosts redirects to all others, and gets responses to its queries.
// No connection may fail.
func (c *faultCluster) checkRedirects(live []int) error {
	told := make(map[int]uint64)
	for _, i := range live {
		before, _ := c.forwarder[i].view()
		told[i] = before.QueryResponses
		open, err := c.reachAll(i, len(live))
		for _, conn := range open {
			defer conn.Close()
		}
		if err != nil {
			return err
		}
	}
	return c.awaitViews(live, "gets responses to its queries", func(i int, v view.View) bool { return v.QueryResponses > told[i] || len(live) == 1 })
}

// reachAll dials the i-th host until so many hosts have served, and returns a connection to each.
func (c *faultCluster) reachAll(i, hosts int) (open map[byte]net.Conn, err error) {
	open = make(map[byte]net.Conn)
	ctx, cancel := context.WithTimeout(c.ctx, recoveryLimit)
	defer cancel()
	for len(open) < hosts && err == nil {
		var conn net.Conn
		if conn, err = c.client.DialContext(ctx, "tcp", netip.AddrPortFrom(c.frontends[i], bulkPort).String()); err != nil {
			break
		}
		var s *session
		if s, err = newSession(conn.(*net.TCPConn), cmdEcho); err == nil && open[s.server] == nil {
			open[s.server] = conn
			continue
		}
		err = errors.Join(err, conn.Close(), c.pause(20*time.Millisecond))
	}
	if err != nil {
		err = fmt.Errorf("afterwards, connections to %s reach only %q: %w", c.hosts[i].Name(), slices.Sorted(maps.Keys(open)), err)
	}
	return open, err
}

// awaitViews waits until the views of the hosts' routers are all as wanted.
func (c *faultCluster) awaitViews(hosts []int, what string, wanted func(int, view.View) bool) error {
	for deadline := time.Now().Add(recoveryLimit); ; {
		var errs error
		for _, i := range hosts {
			if v, printed := c.forwarder[i].view(); !printed || !wanted(i, v) {
				errs = errors.Join(errs, fmt.Errorf("afterwards, %s never %s: %+v", c.hosts[i].Name(), what, v))
			}
		}
		if errs == nil || time.Now().After(deadline) {
			return errs
		}
		if err := errors.Join(c.forwards(), c.pause(pacePeriod)); err != nil {
			return err
		}
	}
}
