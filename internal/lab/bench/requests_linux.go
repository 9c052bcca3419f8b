package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"os/signal"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/httpload"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// This file measures package httpload. Lasting HTTP/2 clients keep three hosts about 65 % busy, and the hosts' servers
// reload one after the other. Each balancer has servers of its own, and all get the same requests at the same time.

const (
	lastingClients   = 18
	requestRate      = 62 // in a second
	requestWorkers   = 8  // of each server
	firstReloadAt    = 20 * time.Second
	reloadGap        = 7 * time.Second
	measuredRequests = 25 * time.Second // from the first reload on

	byMiddleware = "carom with httpload"

	rowRequestP99    = "99th percentile, ms"
	rowRequestMean   = "mean, ms"
	rowRequestDials  = "connections"
	rowRequestFailed = "failed requests"
)

// requestBalancers are the table's columns.
var requestBalancers = []string{byDNS, byCarom, byMiddleware, byHTTPMode}

// requestPort returns the port of a balancer's servers.
func requestPort(balancer string) uint16 {
	return directPort + uint16(slices.Index(requestBalancers, balancer))
}

func runRequests(ctx context.Context, o *options) (*report, error) {
	rows := []string{rowRequestP99, rowRequestMean, rowRequestDials, rowRequestFailed}
	t := newTable("HTTP/2 during a rolling reload", rows, requestBalancers)
	r := newReport("requests")
	r.Tables = append(r.Tables, t)
	for seed := range uint64(o.rounds) {
		results, err := measureRequests(ctx, seed)
		if err != nil {
			return nil, err
		}
		for i, balancer := range requestBalancers {
			got := &results[i]
			slices.Sort(got.millis)
			t.add(rowRequestP99, balancer, got.millis[len(got.millis)*99/100])
			t.add(rowRequestMean, balancer, got.sum/float64(len(got.millis)))
			t.add(rowRequestDials, balancer, float64(got.dials.Load()))
			t.add(rowRequestFailed, balancer, float64(len(got.failures)))
			if len(got.failures) > 0 && balancer == byMiddleware {
				r.Failures = append(r.Failures, fmt.Sprintf("%s, seed %d: %v", balancer, seed, got.failures[0]))
			}
		}
	}
	for _, base := range []string{byHTTPMode, byCarom} {
		r.addEstimate("99th percentile, "+byMiddleware+" ÷ "+base, t.ratios(rowRequestP99, byMiddleware, base))
	}
	return r, nil
}

// measureRequests builds a cluster, and returns a result for each of requestBalancers.
func measureRequests(ctx context.Context, seed uint64) (results []requestResult, err error) {
	c, err := newCluster(ctx, launch.Config{Hosts: 3})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	var sites []*launch.Child
	conf := "listen web\n mode http\n bind :80 proto h2\n balance leastconn\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n"
	for _, h := range c.Hosts {
		site, err := c.Spawn(h, &siteRole{nodeRole{ID: h.Name(), Addr: h.Addr4(), Peers: reportAddrs(c.Hosts)}})
		if err != nil {
			return nil, err
		}
		sites = append(sites, site)
		conf += fmt.Sprintf(" server %s %v:%d\n", h.Name(), h.Addr4(), requestPort(byHTTPMode))
	}
	proxy, err := c.AddHost("proxy", port(0, 201))
	if err == nil {
		_, err = c.StartHAProxy(proxy, conf)
	}
	if err := errors.Join(err, c.AwaitReady(sites...)); err != nil {
		return nil, err
	}

	for i, site := range sites {
		reload := time.AfterFunc(firstReloadAt+time.Duration(i)*reloadGap, func() { _ = site.Signal(syscall.SIGUSR2) })
		defer reload.Stop()
	}
	results = make([]requestResult, len(requestBalancers))
	var running sync.WaitGroup
	for i, balancer := range requestBalancers {
		var targets []netip.AddrPort
		for _, h := range c.Hosts {
			targets = append(targets, netip.AddrPortFrom(h.Addr4(), requestPort(balancer)))
		}
		if balancer == byHTTPMode {
			targets = []netip.AddrPort{netip.AddrPortFrom(proxy.Addr4(), httpPort)}
		}
		running.Go(func() { results[i].send(ctx, c.client, targets, seed) })
	}
	running.Wait()
	return results, errors.Join(ctx.Err(), c.Check())
}

// A requestResult is what the clients of one balancer have seen.
type requestResult struct {
	dials atomic.Int64

	mu       sync.Mutex
	millis   []float64 // of the requests from the first reload on
	sum      float64
	failures []error
}

// send makes all requests. Each is a POST, whose body says how long its work takes.
func (r *requestResult) send(ctx context.Context, from *lab.Host, targets []netip.AddrPort, seed uint64) {
	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		next := r.dials.Add(1) % int64(len(targets)) // as by round-robin DNS
		return from.DialContext(ctx, network, targets[next].String())
	}
	var onlyHTTP2 http.Protocols
	onlyHTTP2.SetUnencryptedHTTP2(true)
	var clients [lastingClients]http.Client
	for i := range clients {
		clients[i] = http.Client{Transport: &http.Transport{Protocols: &onlyHTTP2, DialContext: dial}, Timeout: time.Minute}
		defer clients[i].CloseIdleConnections()
	}

	random := rand.New(rand.NewPCG(seed, 1))
	around := func(mean time.Duration) time.Duration { return time.Duration(random.ExpFloat64() * float64(mean)) }
	var requests sync.WaitGroup
	defer requests.Wait()
	start := time.Now()
	for at := time.Duration(0); at < firstReloadAt+measuredRequests && ctx.Err() == nil; at += around(time.Second / requestRate) {
		due := start.Add(at)
		time.Sleep(time.Until(due))
		client := &clients[int(random.Float64()*random.Float64()*lastingClients)] // The first clients are the busiest.
		work := 50*time.Millisecond + around(200*time.Millisecond)
		isMeasured := at >= firstReloadAt
		requests.Go(func() {
			err := postWork(client, work)
			r.add(time.Since(due), isMeasured, err)
		})
	}
}

func postWork(client *http.Client, work time.Duration) error {
	response, err := client.PostForm("http://site/", url.Values{"work": {work.String()}})
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

func (r *requestResult) add(took time.Duration, isMeasured bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.failures = append(r.failures, err)
	}
	if isMeasured {
		millis := took.Seconds() * 1000
		r.millis = append(r.millis, millis)
		r.sum += millis
	}
}

// A siteRole is a Go program with an embedded node, and a server for each of requestBalancers. SIGUSR2 reloads these.
type siteRole struct{ Router nodeRole }

func (r *siteRole) Run(ctx context.Context) error {
	cfg, err := r.Router.config()
	if err != nil {
		return err
	}
	cfg.RequireRouter = true
	cfg.Services = nil
	for i, balancer := range requestBalancers {
		service := node.Service{Name: fmt.Sprint("web", i), Port: requestPort(balancer)}
		handler := newWorkerPool()
		if balancer == byMiddleware {
			handler = httpload.Wrap(&service, handler)
		}
		if balancer == byMiddleware || balancer == byCarom {
			cfg.Services = append(cfg.Services, service)
		}
		ln, err := net.ListenTCP("tcp", &net.TCPAddr{Port: int(service.Port)})
		if err != nil {
			return err
		}
		socket, err := ln.File()
		if err != nil {
			return err
		}
		go serveWithReloads(socket, handler)
	}
	n, err := node.Start(cfg)
	if err != nil {
		return err
	}
	go launch.ReadyWhen(ctx, 50*time.Millisecond, func() bool { return n.WaitReady(ctx) == nil })
	return errors.Join(n.Wait(ctx), n.Close())
}

func newWorkerPool() http.Handler {
	workers := make(chan struct{}, requestWorkers)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		work, err := time.ParseDuration(r.FormValue("work"))
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		workers <- struct{}{}
		time.Sleep(work)
		<-workers
	})
}

// serveWithReloads replaces its server gracefully at each SIGUSR2. It ends with the process.
func serveWithReloads(socket *os.File, handler http.Handler) {
	reloads := make(chan os.Signal, 1)
	signal.Notify(reloads, syscall.SIGUSR2)
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	protocols.SetUnencryptedHTTP2(true)
	for {
		ln, err := net.FileListener(socket)
		if err != nil {
			log.Fatal(err)
		}
		server := &http.Server{Handler: handler, Protocols: &protocols}
		go server.Serve(ln)
		<-reloads
		go server.Shutdown(context.Background())
	}
}
