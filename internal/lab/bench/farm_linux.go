package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// A setup is what balances a farm.
type setup struct {
	name      string
	start     func(*farm) error
	userspace bool
	example   string // the one that is built as its program, if any
	program   string // that runs the routers; by default this one
}

// The setups that carom is compared with.
var (
	dnsAlone      = setup{name: "DNS alone", start: func(*farm) error { return nil }}
	behindHAProxy = setup{name: haproxy, start: startFarmProxy}
)

// A farm is the hosts of one workload with one setup. Those of DNS alone and HAProxy have no routers, whose hooks would
// slow them down.
type farm struct {
	cluster
	setup
	load      *workload
	targets   []netip.Addr // what the clients of each host dial
	servers   []*slotServer
	delivered byteCounter // the payload that has reached its receiver; only -links counts it
}

// newFarm returns when the clients can be served. After an error nothing is left behind.
func newFarm(ctx context.Context, w *workload, s setup) (*farm, error) {
	c, err := newCluster(ctx, launch.Config{Hosts: len(w.clients), Program: s.program})
	if err != nil {
		return nil, err
	}
	f := &farm{cluster: c, setup: s, load: w}
	if err := f.build(); err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", s.name, err), f.close())
	}
	return f, nil
}

// closeFarms closes the farms at the same time. It skips those that are nil, since they could not be built.
func closeFarms(farms []*farm) error {
	return lab.InParallel(len(farms), func(i int) error {
		if farms[i] == nil {
			return nil
		}
		farms[i].Kill() // A router that is told to stop would drain first.
		return farms[i].close()
	})
}

func (f *farm) build() error {
	for i, h := range f.Hosts {
		if f.load.cloud {
			if err := f.DropSpoofed(h); err != nil {
				return err
			}
		}
		if err := errors.Join(f.limitLink(h), f.startServer(i)); err != nil {
			return err
		}
		f.targets = append(f.targets, h.Addr4())
	}
	return f.start(f)
}

func (f *farm) limitLink(h *lab.Host) error {
	if f.load.linkRate == 0 {
		return nil
	}
	return f.LimitLink(h, f.load.linkRate)
}

func (f *farm) startServer(i int) error {
	const plenty = 1 << 20
	body := cmp.Or(strings.Repeat("x", f.load.size), "ok")
	s := &slotServer{number: i, page: lastResponse(body), isExact: true}
	s.reset(f.Context(), cmp.Or(f.load.workers, plenty), 1)
	serve := s.serve
	if f.load.keepAlive {
		s.page = keptResponse(body)
		serve = func(c net.Conn) {
			for s.serveRequest(c) {
			}
		}
	}
	if f.load.upload {
		serve = f.receiveUpload
	}
	f.servers = append(f.servers, s)
	for _, port := range []int{httpPort, directPort} {
		ln, err := f.listen(f.Hosts[i], port)
		if err != nil {
			return err
		}
		go acceptAll(ln, serve)
	}
	return nil
}

func startCarom(f *farm) error {
	role := func(i int) *nodeRole {
		r := f.defaultRouter(i)
		if f.userspace {
			r.Userspace = &userspaceRouter{Mode: dpr.L2}
			if f.load.cloud {
				r.Userspace.Mode = dpr.TunnelAndBack
			}
		}
		return r
	}
	if f.example == commandExample {
		return f.startCommands(f.program, role)
	}
	return f.StartRouters(func(i int) launch.Role { return role(i) })
}

// startFarmProxy starts HAProxy on one more host, which all clients dial.
func startFarmProxy(f *farm) error {
	proxy, err := f.AddHost("proxy", port(0, 201))
	if err != nil {
		return err
	}
	conf := "global\n maxconn 4000\nlisten web\n mode tcp\n bind :80\n balance leastconn\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n"
	for i, h := range f.Hosts {
		conf += fmt.Sprintf(" server %s %v:%d\n", h.Name(), h.Addr4(), httpPort)
		f.targets[i] = proxy.Addr4()
	}
	_, err = f.StartHAProxy(proxy, conf)
	return errors.Join(err, f.limitLink(proxy))
}

// takeTurn runs a wrk for each host. It returns their sum, and the share of requests that another host has served.
func (f *farm) takeTurn(seconds float64) (sum wrkResult, redirected float64, err error) {
	var headers []string
	if !f.load.keepAlive {
		headers = []string{closeHeader}
	}
	results := make([]*wrkResult, len(f.targets))
	if err := lab.InParallel(len(results), func(i int) (err error) {
		results[i], err = f.wrk(fmt.Sprintf("http://%v/%d/%d", f.targets[i], f.load.work, i), f.load.clients[i], seconds, headers...)
		return err
	}); err != nil {
		return sum, 0, err
	}
	for _, r := range results {
		sum = wrkResult{sum.rate + r.rate, sum.requests + r.requests, sum.errors + r.errors}
	}
	return sum, takeRedirectedShare(f.servers), f.Check()
}
