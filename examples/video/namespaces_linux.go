package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

func namespacesAvailable() error { return lab.Available() }

// inNamespaces starts each host as a process in its own network namespace.
func inNamespaces(ctx context.Context, how setup, _ []film) (dial dialer, stop func() error, err error) {
	port := func(addr netip.Addr) lab.Port { return lab.Port{Addrs: []netip.Prefix{netip.PrefixFrom(addr, 24)}} }
	c, err := launch.New(ctx, launch.Config{Hosts: hosts, Port: func(i int) lab.Port { return port(hostAddr(i)) }})
	if err != nil {
		return nil, nil, err
	}
	viewers, err := c.AddHost("viewers", port(viewersAddr))
	if err == nil {
		err = c.StartRouters(func(i int) launch.Role { return &hostRole{Index: i, Setup: how, Key: clusterKey} })
	}
	if err != nil {
		return nil, nil, errors.Join(err, c.Close())
	}
	dial = func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		return viewers.DialContext(ctx, "tcp", to.String())
	}
	return dial, func() error { return errors.Join(c.Check(), c.Close()) }, nil
}

// runIfChild does not return in the process of a host.
func runIfChild() { launch.Main(new(hostRole)) }

// A hostRole is a host's process: a site with its router.
type hostRole struct {
	Index int
	Setup setup
	Key   string
}

func (r *hostRole) Run(ctx context.Context) error {
	films, err := readFilms(r.Setup.Films)
	if err != nil {
		return err
	}
	s := newSite(r.Index, films, r.Setup.Placement)
	cfg := s.config(hostAddr(r.Index), r.Key)
	cfg.NoPin = true // the namespaces end with the example
	cfg.Datapath = node.BPF
	cfg.RequireRouter = true
	if s.node, err = node.Start(cfg); err != nil {
		return err
	}
	launch.Ready()
	served := make(chan error, 1)
	go func() {
		served <- s.run(ctx, func(port uint16) (net.Listener, error) { return net.Listen("tcp", fmt.Sprintf(":%d", port)) })
	}()
	return errors.Join(s.node.Wait(ctx), s.node.Close(), <-served)
}
