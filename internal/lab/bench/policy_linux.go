package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

// A workload is what clients ask of a farm.
type workload struct {
	name      string
	clients   clients
	size      int           // of a page, in bytes
	work      time.Duration // for which a request keeps a worker
	workers   int           // of each server; 0 means enough for all clients
	keepAlive bool
	cloud     bool   // the network drops packets whose source address is not their sender's
	upload    bool   // the clients send the pages, and get a short response
	linkRate  uint64 // of each host's link and of HAProxy's, in bytes a second; 0 means no limit
	setups    []setup
}

// clients are the numbers of wrk's connections, by the host that DNS gives them. For -links, only their proportions count.
type clients []int

// The ways to run carom.
var (
	withBPF            = setup{name: "BPF", start: startCarom}
	inUserspace        = setup{name: "user space", start: startCarom, userspace: true}
	commandWithBPF     = setup{name: "command, BPF", start: startCarom, example: commandExample}
	commandInUserspace = setup{name: "command, user space", start: startCarom, example: commandExample, userspace: true}

	allSetups     = []setup{withBPF, inUserspace, commandWithBPF, commandInUserspace}
	bothDatapaths = allSetups[:2]
	onlyBPF       = allSetups[:1]
)

// workloads vary the first one, in which no redirect can help. All combinations would take hours.
var workloads = []workload{
	{name: "cheap pages", clients: clients{16, 16, 16}, setups: allSetups},
	{name: "in a cloud", clients: clients{16, 16, 16}, cloud: true, setups: bothDatapaths},
	{name: "uneven DNS", clients: clients{32, 8, 8}, setups: onlyBPF},
	{name: "keep-alive", clients: clients{16, 16, 16}, keepAlive: true, setups: bothDatapaths},
	{name: "10 kB", clients: clients{16, 16, 16}, size: 10_000, setups: onlyBPF},
	{name: "100 kB", clients: clients{16, 16, 16}, size: 100_000, setups: bothDatapaths},
	{name: "6 clients", clients: clients{2, 2, 2}, setups: onlyBPF},
	{name: "600 clients", clients: clients{200, 200, 200}, setups: onlyBPF},
	{name: "1 ms of work", clients: clients{4, 4, 4}, work: time.Millisecond, workers: 2, setups: onlyBPF},
	{name: "2 ms of work, uneven DNS, in a cloud", clients: clients{10, 1, 1}, work: 2 * time.Millisecond, workers: 4, cloud: true, setups: bothDatapaths},
	{name: "5 ms of work, uneven DNS, keep-alive", clients: clients{10, 1, 1}, work: 5 * time.Millisecond, workers: 4, keepAlive: true, setups: onlyBPF},
}

// runPolicy lets the default policy decide where connections go, which -lab fixes.
// With keep-alive, new connections are too few to saturate a host, so carom spreads them, however cheap the pages are.
// In user space, each SYN passes the router's process, even if the dialled host serves the client.
func runPolicy(ctx context.Context, o *options) (*report, error) {
	o.seconds = cmp.Or(o.seconds, 2)
	if err := errors.Join(lab.Available(), checkInstalled("wrk"), checkInstalled("haproxy")); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "carom-bench")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	selected, err := selectWorkloads(ctx, o, dir, workloads, allSetups)
	if err != nil {
		return nil, err
	}
	r := newReport("policy")
	r.Notes = []string{
		"Three hosts serve one wrk each. Unless a row says otherwise, DNS is even, 48 clients make a connection for each request, " +
			"and the servers answer at once, in a few bytes. carom has its default policy, and is embedded unless it is the command.",
		fmt.Sprintf("The balancers take turns of %v s in %d rounds, every other one in reverse order. Ratios are taken within a round.", o.seconds, o.rounds),
		"Each balancer has new hosts for each row, which idle during the others' turns. There is no warm-up, so the policy learns in the first round. " +
			"It may remember that in later ones, so the last column has the first round's share.",
	}
	r.Tables = []*table{newTable("", nil, []string{"requests/s", "÷ " + dnsAlone.name, "÷ " + haproxy, "redirected, %", "at first, %"})}
	for _, w := range selected {
		if err := w.measure(ctx, o, r); err != nil {
			r.Failures = append(r.Failures, fmt.Sprintf("%s: %v", w.name, err))
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return r, nil
}

// selectWorkloads returns the workloads and setups that the options name. It builds the examples that they need in dir.
func selectWorkloads(ctx context.Context, o *options, dir string, all []workload, setups []setup) (selected []workload, err error) {
	wanted, err := regexp.Compile(o.only)
	if err != nil {
		return nil, fmt.Errorf("-only: %w", err)
	}
	var named []setup
	for _, name := range o.forwarders {
		i := slices.IndexFunc(setups, func(s setup) bool { return s.name == name })
		if i < 0 {
			return nil, fmt.Errorf("there is no forwarder %q", name)
		}
		named = append(named, setups[i])
	}
	programs := map[string]string{} // by example
	for _, w := range all {
		if !wanted.MatchString(w.name) {
			continue
		}
		if named != nil {
			w.setups = named
		}
		w.setups = slices.Clone(w.setups)
		for i, s := range w.setups {
			if s.example != "" && programs[s.example] == "" {
				if programs[s.example], err = buildExample(ctx, dir, s.example); err != nil {
					return nil, err
				}
			}
			w.setups[i].program = programs[s.example]
		}
		selected = append(selected, w)
	}
	if len(selected) == 0 {
		return nil, fmt.Errorf("-only: no row matches %q", o.only)
	}
	return selected, nil
}

// contestants returns the workload's setups and their baselines. DNS alone and HAProxy are at the ends, which have two
// turns in a row when the order is reversed. So each turn of carom follows a pause.
func (w *workload) contestants(baseline string) []setup {
	list := []setup{dnsAlone}
	for _, s := range w.setups {
		list = append(list, s)
		if baseline != "" && s.example == "" {
			s.name = baselineOf(s.name)
			s.program = baseline
			list = append(list, s)
		}
	}
	return append(list, behindHAProxy)
}

// measure lets the balancers take turns, and adds the workload's rows to the report.
func (w *workload) measure(ctx context.Context, o *options, r *report) (err error) {
	setups := w.contestants(o.baseline)
	farms := make([]*farm, len(setups))
	defer func() { err = errors.Join(err, closeFarms(farms)) }()
	if err := lab.InParallel(len(setups), func(i int) (err error) {
		farms[i], err = newFarm(ctx, w, setups[i])
		return err
	}); err != nil {
		return err
	}
	rates := map[string]samples{}
	shares := map[string]samples{}
	for round := range o.rounds {
		for _, f := range farms {
			got, redirected, err := f.takeTurn(o.seconds)
			if err != nil {
				return fmt.Errorf("%s: %w", f.name, err)
			}
			if got.errors > 0 {
				r.Failures = append(r.Failures, fmt.Sprintf("%s, %s: wrk had %.0f errors in %.0f requests", w.name, f.name, got.errors, got.requests))
			}
			logProgress("round %d: %s, %s: %.0f requests/s, %.1f %% at another host", round+1, w.name, f.name, got.rate, 100*redirected)
			rates[f.name] = append(rates[f.name], got.rate)
			shares[f.name] = append(shares[f.name], 100*redirected)
		}
		slices.Reverse(farms)
	}
	for _, s := range w.setups {
		row := w.name + ": " + s.name
		rate := rates[s.name]
		r.Tables[0].addRow(row, rate, rate.dividedBy(rates[dnsAlone.name]), rate.dividedBy(rates[haproxy]), shares[s.name], shares[s.name][:min(o.rounds, 1)])
		r.addEstimate(row+" ÷ "+dnsAlone.name, rate.dividedBy(rates[dnsAlone.name]))
		r.addEstimate(row+" ÷ "+haproxy, rate.dividedBy(rates[haproxy]))
		r.addEstimate(row+" ÷ baseline", rate.dividedBy(rates[baselineOf(s.name)]))
	}
	r.addEstimate(w.name+": "+haproxy+" ÷ "+dnsAlone.name, rates[haproxy].dividedBy(rates[dnsAlone.name]))
	return nil
}
