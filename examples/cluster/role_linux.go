package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
)

// routerRole is a host's router.
type routerRole struct {
	ID       string
	Addr     netip.Addr
	Peers    []netip.AddrPort
	Policy   string
	Datapath node.Datapath
	Secret   []byte
	Gossip   bool // instead of broadcast
	DNS      bool // also run a name server
}

// serverRole is a host's web server, on all addresses or on a Unix socket.
type serverRole struct {
	Network, Address string
	ServiceTime      time.Duration
	Slots            int
}

// clientRole sends requests.
type clientRole struct {
	Work workload
	DNS  []netip.AddrPort // the name servers; none if clients dial addresses
}

// A printer prints messages, one at a time.
type printer struct {
	mu  sync.Mutex
	enc *json.Encoder
}

func (p *printer) print(m message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.enc.Encode(m) // if this fails the parent is gone, and this process soon ends, too
}

// every prints reports regularly until ctx is done, and then a last one.
func (p *printer) every(ctx context.Context, report func() message) {
	tick := time.NewTicker(reportEvery)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			p.print(report())
		case <-ctx.Done():
			p.print(report())
			return
		}
	}
}

// play is the main function of a child process.
func play(ctx context.Context, spec string) int {
	var r role
	if err := json.Unmarshal([]byte(spec), &r); err != nil {
		fmt.Fprintf(os.Stderr, "cluster: %s: %v\n", roleVariable, err)
		return 2
	}
	p := &printer{enc: json.NewEncoder(os.Stdout)}
	var err error
	switch {
	case r.Router != nil:
		err = r.Router.play(ctx, p)
	case r.Server != nil:
		err = r.Server.play(ctx, p)
	case r.Client != nil:
		err = r.Client.play(ctx, p)
	}
	if err != nil {
		p.print(message{Err: err.Error()})
		return 1
	}
	return 0
}

func (r *routerRole) play(ctx context.Context, p *printer) error {
	policy, err := policies.Parse(r.Policy)
	if err != nil {
		return err
	}
	cfg := node.Config{
		ID:       r.ID,
		Datapath: r.Datapath,
		Addr:     r.Addr,
		Services: []node.Service{{Name: serviceName, Port: servicePort, Policy: policy}},
		Peers:    r.Peers,
		NoPin:    true, // the namespaces end with the example
		Keys:     []loadinfo.Key{{ID: 1, Secret: r.Secret}},
		Logger:   slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})),
	}
	if r.Gossip {
		cfg.Peers, cfg.Transport = nil, gossiping(place{}, seeds(r.Peers))
	}
	n, err := node.Open(cfg)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	wg.Go(func() { p.every(ctx, func() message { return routerMessage(n) }) })
	wg.Go(func() { awaitUp(ctx, n, len(r.Peers), p) })
	var dnsErr error
	if r.DNS {
		wg.Go(func() {
			dnsErr = answer(ctx, n.Table(), place{at: netip.AddrPortFrom(r.Addr, dnsPort)})
			cancel()
		})
	}
	err = n.Run(ctx)
	cancel()
	wg.Wait()
	return errors.Join(err, dnsErr)
}

// awaitUp prints Ready once the node knows that all hosts are up.
func awaitUp(ctx context.Context, n *node.Node, hosts int, p *printer) {
	for {
		if hostsUp(n) == hosts {
			p.print(message{Ready: true})
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(reportEvery):
		}
	}
}

func routerMessage(n *node.Node) message {
	s := n.Status()
	flows := s.Engine.Services[serviceName]
	return message{
		Router:   &hostResult{RedirectedOut: int(flows.RedirectedOut), RedirectedIn: int(flows.RedirectedIn)},
		Datapath: string(s.Datapath),
		Conns:    s.Services[serviceName].Conns,
	}
}

func (r *serverRole) play(ctx context.Context, p *printer) error {
	ln, err := net.Listen(r.Network, r.Address)
	if err != nil {
		return err
	}
	w := newWebServer(r.ServiceTime, r.Slots)
	server := &http.Server{Handler: w}
	context.AfterFunc(ctx, func() { server.Close() })
	p.print(message{Ready: true})
	var wg sync.WaitGroup
	wg.Go(func() { p.every(ctx, func() message { return message{Served: int(w.served.Load())} }) })
	err = server.Serve(ln)
	wg.Wait()
	if ctx.Err() != nil {
		return nil
	}
	return err
}

func (r *clientRole) play(ctx context.Context, p *printer) error {
	watch, err := watchSources(r.Work.Targets[0].Addr().Is6())
	if err != nil {
		return err
	}
	defer watch.close()
	var find *resolver
	if len(r.DNS) > 0 {
		find = newResolver(r.DNS, func(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, to.String())
		})
	}
	l, err := newLoad(r.Work, watch.dial, find)
	if err != nil {
		return err
	}
	report := func() message { return message{Client: l.state(watch.countWrongSources())} }
	p.print(message{Ready: true})
	running, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { p.every(running, report) })
	l.run(ctx)
	cancel()
	wg.Wait()
	last := report()
	last.Client.Latencies = l.latencies
	p.print(last)
	return nil
}
