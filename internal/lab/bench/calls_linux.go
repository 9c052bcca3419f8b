package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// The ways in which the program on each host of a farm calls that farm. Only the dialer's hosts have routers.
var (
	viaDialer   = setup{name: "dialer", start: dnsAlone.start}
	viaTCPMode  = setup{name: "HAProxy, TCP mode", start: startLocalProxies("tcp")}
	viaHTTPMode = setup{name: "HAProxy, HTTP mode", start: startLocalProxies("http")}
	toOwnHost   = setup{name: "direct, own host", start: dnsAlone.start}
	toAnyHost   = setup{name: "direct, random host", start: dnsAlone.start}
)

// callWorkloads compare the dialer with their setups. If a call takes work, the hosts call at overloadRates, however
// many clients they have.
var callWorkloads = []workload{
	{name: "overload", clients: make(clients, 3), work: 20 * time.Millisecond, workers: 4, setups: []setup{viaTCPMode}},
	{name: "overload, keep-alive", clients: make(clients, 3), work: 20 * time.Millisecond, workers: 4, keepAlive: true, setups: []setup{viaTCPMode, viaHTTPMode}},
	{name: "cheap calls", clients: clients{16, 16, 16}, setups: []setup{toOwnHost, toAnyHost}},
	{name: "cheap calls, keep-alive", clients: clients{16, 16, 16}, keepAlive: true, setups: []setup{viaTCPMode}},
}

// overloadRates are the calls that each host makes, as a multiple of those that one server can take.
var overloadRates = []float64{1.5, 0.5, 0.5}

// localProxy is where the HAProxy of each host listens.
const localProxy = "127.0.0.1:81"

// runCalls measures Node.DialContext.
func runCalls(ctx context.Context, o *options) (*report, error) {
	o.seconds = cmp.Or(o.seconds, 3)
	selected, err := selectWorkloads(ctx, o, "", callWorkloads, nil)
	if err := errors.Join(err, checkInstalled("haproxy")); err != nil {
		return nil, err
	}
	r := newReport("calls")
	r.Notes = []string{fmt.Sprintf("The ways to call take turns of %v s in %d rounds, every other one in reverse order. Ratios are taken within a round.", o.seconds, o.rounds)}
	for _, w := range selected {
		if err := w.measureCalls(ctx, o, r); err != nil {
			r.Failures = append(r.Failures, fmt.Sprintf("%s: %v", w.name, err))
		}
	}
	return r, ctx.Err()
}

// measureCalls lets the dialer and the workload's setups take turns, and adds a table to the report.
func (w *workload) measureCalls(ctx context.Context, o *options, r *report) (err error) {
	const rate, p99, atPeer = "calls/s", "99th percentile, ms", "served by a peer, %"
	var farms []*farm
	defer func() { err = errors.Join(err, closeFarms(farms)) }()
	var names []string
	for _, s := range slices.Concat([]setup{viaDialer}, w.setups) {
		f, err := newFarm(ctx, w, s)
		if err != nil {
			return err
		}
		farms = append(farms, f)
		if err := f.StartRouters(func(i int) launch.Role { return f.caller(i, o) }); err != nil {
			return err
		}
		names = append(names, s.name)
	}
	t := newTable(w.name, []string{rate, p99, atPeer}, names)
	for round := range o.rounds {
		for _, f := range farms {
			times, redirected, err := f.takeCallTurn()
			if err != nil {
				return fmt.Errorf("%s: %w", f.name, err)
			}
			values := []float64{float64(len(times)) / o.seconds, 1000 * times[len(times)*99/100].Seconds(), 100 * redirected}
			for i, v := range values {
				t.add(t.Rows[i], f.name, v)
			}
			logProgress("round %d: %s, %s: %.4g", round+1, w.name, f.name, values)
		}
		slices.Reverse(farms)
	}
	r.Tables = append(r.Tables, t)
	row := rate
	if w.work > 0 {
		row = p99
	}
	for _, s := range w.setups {
		r.addEstimate(fmt.Sprintf("%s: %s: %s ÷ %s", w.name, row, viaDialer.name, s.name), t.ratios(row, viaDialer.name, s.name))
	}
	return nil
}

// startLocalProxies returns a function that starts an HAProxy on each host.
func startLocalProxies(mode string) func(*farm) error {
	return func(f *farm) error {
		conf := fmt.Sprintf("global\n maxconn 4000\nlisten calls\n mode %s\n bind %s\n balance leastconn\n"+
			" timeout connect 1m\n timeout client 1m\n timeout server 1m\n", mode, localProxy)
		for _, h := range f.Hosts {
			conf += fmt.Sprintf(" server %s %v:%d\n", h.Name(), h.Addr4(), httpPort)
		}
		for _, h := range f.Hosts {
			if _, err := f.StartHAProxy(h, conf); err != nil {
				return err
			}
		}
		return nil
	}
}

// caller returns the role of the i-th host's program.
func (f *farm) caller(i int, o *options) *callerRole {
	w := f.load
	r := &callerRole{Number: i, Clients: w.clients[i], Work: w.work, KeepAlive: w.keepAlive, Turn: toDuration(o.seconds)}
	if w.work > 0 {
		r.Rate = overloadRates[i] * float64(w.workers) / w.work.Seconds()
	}
	for _, addr := range f.targets {
		r.Targets = append(r.Targets, fmt.Sprintf("%v:%d", addr, httpPort))
	}
	switch f.name {
	case viaDialer.name:
		r.Targets = []string{fmt.Sprint("tcp:", httpPort)} // "tcp" is the name of a nodeRole's service.
		r.Router = &nodeRole{ID: f.Hosts[i].Name(), Addr: f.targets[i], Peers: reportAddrs(f.Hosts), Policy: "least-connections", AwaitPeers: true}
		if o.userspace {
			r.Router.Userspace = &userspaceRouter{Mode: dpr.L2}
		}
	case viaTCPMode.name, viaHTTPMode.name:
		r.Targets = []string{localProxy}
	case toOwnHost.name:
		r.Targets = r.Targets[i : i+1]
	}
	return r
}

// takeCallTurn lets all hosts call. It returns the sorted response times, and the share of calls that a peer has served.
func (f *farm) takeCallTurn() (times []time.Duration, redirected float64, err error) {
	results := make([]callResult, len(f.Hosts))
	if err := lab.InParallel(len(results), func(i int) error { return f.Routers[i].Ask(&results[i]) }); err != nil {
		return nil, 0, err
	}
	var elsewhere uint64
	for i, r := range results {
		if r.Failed > 0 || len(r.Times) == 0 {
			return nil, 0, fmt.Errorf("%s made %d calls, and %d failed: %s", f.Hosts[i].Name(), len(r.Times), r.Failed, r.FirstErr)
		}
		times = append(times, r.Times...)
		elsewhere += f.servers[i].redirected.Swap(0)
	}
	if f.load.work > 0 && elsewhere == 0 {
		return nil, 0, errors.New("no call has reached a peer")
	}
	slices.Sort(times)
	return times, float64(elsewhere) / float64(len(times)), cmp.Or(f.Context().Err(), f.Check())
}

// A callerRole is a program that calls its own cluster with net/http, for one turn whenever its parent asks.
type callerRole struct {
	Number    int       // of its host
	Router    *nodeRole // if it has one, it calls with that router's dialer
	Targets   []string  // each call goes to a random one
	KeepAlive bool
	Turn      time.Duration

	Clients int           // each of them calls again as soon as it has a response (closed loop)
	Rate    float64       // of the calls in a second that begin on schedule, however long others take (open loop)
	Work    time.Duration // the mean for a scheduled call
}

// A callResult is what a caller saw in a turn.
type callResult struct {
	Times    []time.Duration
	Failed   int
	FirstErr string
}

func (r *callerRole) Run(ctx context.Context) error {
	dial := new(net.Dialer).DialContext
	routerIsReady := func() bool { return true }
	if r.Router != nil {
		cfg, err := r.Router.config()
		if err != nil {
			return err
		}
		cfg.RequireRouter = true
		if r.Router.Userspace != nil {
			cfg.Datapath = node.Userspace
		}
		n, err := node.Start(cfg)
		if err != nil {
			return err
		}
		defer n.Close()
		dial = n.DialContext
		routerIsReady = func() bool { return r.Router.isReady(n) }
	}
	// The seed is fixed, so that all ways to call get the same schedule in a round.
	schedule := rand.New(rand.NewPCG(1, uint64(r.Number)))
	launch.Answer(func() callResult {
		transport := &http.Transport{DialContext: dial, MaxIdleConnsPerHost: 100, DisableKeepAlives: !r.KeepAlive}
		defer transport.CloseIdleConnections()
		return r.takeTurn(ctx, &http.Client{Transport: transport}, schedule)
	})
	launch.ReadyWhen(ctx, 50*time.Millisecond, func() bool {
		conn, err := dial(ctx, "tcp", r.Targets[0])
		return err == nil && conn.Close() == nil && routerIsReady()
	})
	<-ctx.Done()
	return nil
}

// takeTurn waits for all of its calls, so that a queue which is left at the end counts, too.
func (r *callerRole) takeTurn(ctx context.Context, client *http.Client, schedule *rand.Rand) (result callResult) {
	ctx, cancel := context.WithTimeout(ctx, 2*r.Turn+10*time.Second)
	defer cancel()
	var mu sync.Mutex
	call := func(due time.Time, work time.Duration) {
		err := callURL(ctx, client, fmt.Sprintf("http://%s/%d/%d", r.Targets[rand.N(len(r.Targets))], work, r.Number))
		mu.Lock()
		defer mu.Unlock()
		result.Times = append(result.Times, time.Since(due))
		if err != nil {
			result.Failed++
			result.FirstErr = cmp.Or(result.FirstErr, err.Error())
		}
	}
	var running sync.WaitGroup
	began := time.Now()
	for range r.Clients {
		running.Go(func() {
			for time.Since(began) < r.Turn {
				call(time.Now(), 0)
			}
		})
	}
	for at := schedule.ExpFloat64() / r.Rate; at < r.Turn.Seconds(); at += schedule.ExpFloat64() / r.Rate {
		due := began.Add(toDuration(at))
		work := toDuration(schedule.ExpFloat64() * r.Work.Seconds())
		time.Sleep(time.Until(due))
		running.Go(func() { call(due, work) })
	}
	running.Wait()
	return result
}

// callURL fails unless it gets the page of a farm's server.
func callURL(ctx context.Context, client *http.Client, url string) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	if err == nil && string(page) != "ok" {
		return errWrongBytes
	}
	return err
}
