package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab/launch"
)

// recoveryLimit is how long each part of a cluster's recovery may take, once its connections have continued.
const recoveryLimit = 90 * time.Second

// checkRecovery returns an error unless the cluster is as good as new after an event. The sessions must have ended.
func (c *faultCluster) checkRecovery() error {
	var live []int
	for i, h := range c.Hosts {
		if h != nil {
			live = append(live, i)
		}
	}
	if err := c.awaitSummaries(live, "considers all live hosts up", func(_ int, v launch.Summary) bool {
		return !slices.ContainsFunc(live, func(i int) bool { return !slices.Contains(v.Up, c.Hosts[i].Name()) })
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
	return c.awaitSummaries(live, "counts no connection", func(_ int, v launch.Summary) bool { return v.Conns == 0 })
}

// checkRedirects requires that each of the hosts redirects to all others, and gets responses to its queries.
// No connection may fail.
func (c *faultCluster) checkRedirects(live []int) error {
	responses := make(map[int]uint64)
	for _, i := range live {
		before, err := c.order(i, orderReport)
		if err != nil {
			return err
		}
		responses[i] = before.Summary.QueryResponses
		open, err := c.reachAll(i, len(live))
		for _, conn := range open {
			defer conn.Close()
		}
		if err != nil {
			return err
		}
	}
	return c.awaitSummaries(live, "gets responses to its queries", func(i int, v launch.Summary) bool { return v.QueryResponses > responses[i] || len(live) == 1 })
}

// reachAll dials the i-th host until this many hosts have served, and returns a connection to each.
func (c *faultCluster) reachAll(i, hosts int) (open map[byte]net.Conn, err error) {
	open = make(map[byte]net.Conn)
	ctx, cancel := context.WithTimeout(c.Context(), recoveryLimit)
	defer cancel()
	for len(open) < hosts && err == nil {
		var s *session
		if s, err = dialSession(ctx, c.client, c.frontends[i], cmdEcho); err != nil {
			break
		}
		if open[s.server] == nil {
			open[s.server] = s.conn
			continue
		}
		err = errors.Join(s.conn.Close(), c.Sleep(20*time.Millisecond))
	}
	if err != nil {
		err = fmt.Errorf("afterwards, connections to %s reach only %q: %w", c.Hosts[i].Name(), slices.Sorted(maps.Keys(open)), err)
	}
	return open, err
}

// awaitSummaries waits until the summaries of the hosts' routers are all as wanted.
func (c *faultCluster) awaitSummaries(hosts []int, what string, isWanted func(int, launch.Summary) bool) error {
	return c.Await(recoveryLimit, func() (errs error) {
		for _, i := range hosts {
			if r, err := c.order(i, orderReport); err != nil || !isWanted(i, r.Summary) {
				errs = errors.Join(errs, err, fmt.Errorf("%s never %s: %+v", c.Hosts[i].Name(), what, r.Summary))
			}
		}
		return errs
	})
}
