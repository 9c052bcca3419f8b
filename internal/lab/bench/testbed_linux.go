package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// A testbed is a network with a client, an entry host and a server, and one forwarder. All testbeds of a
// run exist at the same time, and all but one are idle.
type testbed struct {
	cluster
	forwarder
	entry, server *lab.Host
	serving       *lab.Host       // the one of the two that has to serve the client
	target        netip.Addr      // what the client dials
	processes     []*launch.Child // the routers that run, or HAProxy

	wrkRequests, wrkErrors float64 // of all runs of wrk
}

// newTestbed builds a testbed and waits until the client reaches a server through the
// forwarder. After an error nothing is left behind.
func newTestbed(ctx context.Context, f forwarder) (*testbed, error) {
	c, err := newCluster(ctx, launch.Config{Hosts: 2, Program: f.program, Port: func(i int) lab.Port {
		if f.routed && i == 1 {
			return port(1, 2)
		}
		return port(0, i+1)
	}})
	if err != nil {
		return nil, err
	}
	w := &testbed{cluster: c, forwarder: f, entry: c.Hosts[0], server: c.Hosts[1], serving: c.Hosts[1]}
	w.target = w.entry.Addr4()
	if err := w.build(); err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", f.name, err), w.Close())
	}
	return w, nil
}

func (w *testbed) build() error {
	if w.routed {
		if err := w.addGateway(); err != nil {
			return err
		}
	}
	if _, err := w.Start(w.server, &serverRole{Name: serverName(1)}); err != nil {
		return err
	}
	if err := w.setUp(w); err != nil {
		return err
	}
	return w.awaitServer()
}

// awaitServer waits until the client reaches the right server.
func (w *testbed) awaitServer() error {
	return w.Await(launch.StartTimeout, func() error {
		got, err := w.callServer(w.client, w.target, cmdName, 1)
		if err != nil || got[0] != w.servingName() {
			return fmt.Errorf("the client does not reach the server: error %v, response %q", err, got)
		}
		return nil
	})
}

// servingName returns the name of the server that has to serve the client.
func (w *testbed) servingName() byte { return serverName(slices.Index(w.Hosts, w.serving)) }

// addGateway connects the two networks.
func (w *testbed) addGateway() error {
	ports := []lab.Port{port(0, 253), port(1, 253)}
	if _, err := w.AddRouter("gateway", ports...); err != nil {
		return err
	}
	for _, h := range []*lab.Host{w.client, w.entry, w.server} {
		here, there := 0, 1
		if h == w.server {
			here, there = 1, 0
		}
		for i := range ports[here].Addrs {
			if err := h.AddRoute(ports[there].Addrs[i].Masked(), ports[here].Addrs[i].Addr()); err != nil {
				return err
			}
		}
	}
	return nil
}

// changeLimits adds or deletes the qdiscs that limit what the client and the server send to a gigabit, as a link would.
func (w *testbed) changeLimits(change func(*netlink.Handle, netlink.Qdisc) error) (errs error) {
	for _, h := range []*lab.Host{w.client, w.serving} {
		link, err := h.Netlink().LinkByName("eth0")
		if err != nil {
			return err
		}
		errs = errors.Join(errs, change(h.Netlink(), &netlink.Tbf{
			QdiscAttrs: netlink.QdiscAttrs{LinkIndex: link.Attrs().Index, Handle: netlink.MakeHandle(1, 0), Parent: netlink.HANDLE_ROOT},
			Rate:       gigabit,
			Buffer:     netlink.Xmittime(gigabit, tbfBurst),
			Limit:      tbfLimit,
		}))
	}
	return errs
}

const (
	// tbfBurst lets a GSO packet pass whole, in bytes.
	tbfBurst = 128 << 10
	// tbfLimit is the queue before the link, in bytes: 8 ms at 1 Gbit/s.
	tbfLimit = 1 << 20
)
