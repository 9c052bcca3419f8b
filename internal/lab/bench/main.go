// Command bench compares carom with its alternatives. It measures them side by side in one run,
// and prints ratios, since these depend less on the machine.
//
//	go run ./internal/lab/bench -links    how many links a cluster fills, compared with DNS alone and HAProxy
//	go run ./internal/lab/bench -rewrite  translation, compared with gopacket
//	go run ./internal/lab/bench -lab      whole networks, compared with the kernel and proxies
//	go run ./internal/lab/bench -policy   the default policy under wrk, compared with DNS alone and HAProxy
//	go run ./internal/lab/bench -calls    hosts that call their own cluster, compared with an HAProxy on each
//	go run ./internal/lab/bench -idle 16  routers without traffic, in clusters of the given sizes
//	go run ./internal/lab/bench -memory   what a router takes from its host, compared with HAProxy
//	go run ./internal/lab/bench -soak     millions of connections, to find leaks
//	go run ./internal/lab/bench -faults   a cluster's connections while routers, hosts and networks fail
//	go run ./internal/lab/bench -million  a million connections while routers restart, and a host dies and returns
//	go run ./internal/lab/bench -web      web clusters under load, compared with other ways to balance it
//
// Two more measure persistence:
//
//	go run ./internal/lab/bench -bindings 100000  what so many bound clients cost each router
//	go run ./internal/lab/bench -visitors 300     simulated response times with so many visitors, by policy
//
// The lab, the faults and all clusters need Linux and permission to create network namespaces.
// The lab prints which other forwarders are not installed. Results are printed as Markdown. -json
// writes all samples. -web takes about 45 minutes, and -out keeps its picture.
// Without further flags, -lab takes an hour, -links 25 minutes, and -policy eight.
// -links, -policy, -calls and -web need HAProxy and an otherwise idle machine, and -policy also needs wrk.
//
// To compare two versions of carom, build this command from the older one, which must be later than v0.1.0. Then run
// the newer one with -lab or -policy, and give -baseline the older binary. To run -web in parts, choose rows with
// -only, and join the runs' -json files with -from.
//
// In -faults, 75 % of the connections dial the first host. Long connections are echo sessions, downloads, uploads, and
// HTTP requests and upgrades through nginx. All transfer data ten times a second, and every byte is checked. Beside
// them run up to 100 UDP sessions, whose server refuses unknown ones, as a TURN server does. [faultResult] explains the
// columns, and [faultResult.meetsTarget] what an event must achieve. With -parked, each server needs an open file for
// each of its connections, so heed "ulimit -Hn".
//
// Exit status: 0 for success, 1 if a measurement failed, the soak found a leak or a fault missed its
// target, 2 for invalid arguments.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

// options are the settings from the command line.
type options struct {
	measure               func(context.Context, *options) (*report, error) // nil with -web
	web                   bool
	scenarios, out, from  string
	rounds, pairs         int
	seconds               float64
	idle                  []int
	bindings, visitors    int
	only, baseline        string
	forwarders            []string
	connections, parallel int
	parked                int
	events                string
	pause                 time.Duration
	short                 bool
	userspace             bool
	json                  string
}

func parseOptions() *options {
	o := &options{}
	modeFlag := func(name string, measure func(context.Context, *options) (*report, error), usage string) {
		flag.BoolFunc(name, usage, func(string) error {
			o.measure = measure
			return nil
		})
	}
	modeFlag("links", runLinks, "measure how many of their links the hosts fill, compared with DNS alone and HAProxy")
	modeFlag("rewrite", runRewrite, "measure translation")
	modeFlag("lab", runLab, "measure whole networks")
	modeFlag("policy", runPolicy, "measure the default policy under wrk, compared with DNS alone and HAProxy")
	modeFlag("calls", runCalls, "measure Node.DialContext, compared with an HAProxy on each host and with direct dials")
	modeFlag("instructions", runInstructions, "in a guest of .ci/kernels, compare the instructions of carom and IPVS; it needs ipvsadm")
	modeFlag("memory", runMemory, "measure the memory of routers and of HAProxy, idle and after many connections")
	modeFlag("soak", runSoak, "run many connections through the engine, to find leaks")
	modeFlag("faults", runFaults, "let routers, hosts and the network of a cluster fail, and count broken connections")
	modeFlag("million", runMillion, "open a million connections, restart each router, and let a host die and return; the kernel needs 9 GB")
	flag.BoolVar(&o.web, "web", false, "measure web clusters under load, compared with DNS alone and HAProxy")
	flag.StringVar(&o.scenarios, "scenarios", "examples/simulate/scenarios/web-*.json", "scenario files of the web clusters")
	flag.StringVar(&o.out, "out", "", "write the picture of the web clusters, evaluation.svg, into this folder")
	flag.StringVar(&o.from, "from", "", "print the report of the web clusters again, from the files of earlier -json that match this pattern")
	flag.IntVar(&o.rounds, "rounds", 5, "number of measurements; results are medians. With 0, -lab measures only its comparisons; -web has at most as many as its scenarios have seeds")
	flag.IntVar(&o.pairs, "pairs", 20, "number of alternating pairs for each comparison of the lab")
	flag.Float64Var(&o.seconds, "seconds", 0, "how long each measurement of -lab, -calls or -idle takes (default 3), of -policy (2), or of -links (10)")
	flag.Func("idle", "measure idle clusters with these numbers of hosts, comma-separated; "+
		"all routers share the cores, and 64 can overload two", func(list string) error {
		for item := range strings.SplitSeq(list, ",") {
			hosts, err := strconv.Atoi(item)
			if err != nil || hosts < 2 || hosts > 250 {
				return errors.New("give numbers from 2 to 250")
			}
			o.idle = append(o.idle, hosts)
		}
		return nil
	})
	flag.IntVar(&o.bindings, "bindings", 0, "measure what this many bound clients cost each router, while 200 new ones come in a second")
	flag.IntVar(&o.visitors, "visitors", 0, "simulate a persistent service with this many visitors at a time, and compare the ways to place them")
	flag.StringVar(&o.only, "only", "", "measure only these, comma-separated: upload, download, upload1g, udp, http, conn, latency, maps, 10kb (which runs only if named); "+
		"for -calls, -links, -policy and -web, the rows whose names match this regular expression")
	flag.Func("forwarder", "measure only this forwarder in the lab, by its name in the tables, such as 'HAProxy, splicing', 'dpr/tun, L2' (which is node.Start), 'water, L2' or 'bare engine, L2'; "+
		"for -policy, 'BPF', 'user space', 'command, BPF' or 'command, user space'; for -links, a column of carom; may be repeated", func(name string) error {
		o.forwarders = append(o.forwarders, name)
		return nil
	})
	flag.StringVar(&o.baseline, "baseline", "", "another build of this command; -lab and -policy compare its routers with those of this one")
	flag.IntVar(&o.connections, "connections", 0, "number of connections of the soak (default 10,000,000), of each fault (500), of -memory (100,000), or of -million (1,000,000)")
	flag.IntVar(&o.parked, "parked", 0, "number of further connections that are silent during each fault, and are checked after it")
	flag.StringVar(&o.events, "events", "", "only these faults, comma-separated: "+eventNames())
	flag.IntVar(&o.parallel, "parallel", 0, "how many faults run at the same time, each in its own cluster; 0 means one, or all with -short. "+
		"For -links, how many clusters of eight hosts without routers do (default 3); a router doubles a cluster's cost, or triples it in user space")
	flag.DurationVar(&o.pause, "pause", 40*time.Second, "how long UDP sessions pause in each fault, and -memory before each row")
	flag.Func("datapath", "for the faults, -calls and -million, bpf (the default) or userspace", func(name string) error {
		if o.userspace = name == "userspace"; !o.userspace && name != "bpf" {
			return errors.New("give bpf or userspace")
		}
		return nil
	})
	flag.BoolVar(&o.short, "short", false, "run fewer faults, with fewer connections and in less time")
	flag.StringVar(&o.json, "json", "", "write the report as JSON to this file")
	flag.Parse()
	return o
}

// listIncludes reports whether a comma-separated list has the name. An empty list means all.
func listIncludes(list, name string) bool {
	isName := func(item string) bool { return strings.EqualFold(strings.TrimSpace(item), name) }
	return list == "" || slices.ContainsFunc(strings.Split(list, ","), isName)
}

func main() {
	runIfChild()
	ctx := lab.UntilSignal()
	o := parseOptions()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o *options) error {
	switch {
	case len(o.idle) > 0:
		o.measure = runIdle
	case o.bindings > 0:
		o.measure = runBindings
	case o.visitors > 0:
		o.measure = runVisitors
	case o.web:
		return runWeb(ctx, o)
	case o.measure == nil:
		flag.Usage()
		os.Exit(2)
	}
	r, err := o.measure(ctx, o)
	if err != nil {
		return err
	}
	if err := r.save(o); err != nil {
		return err
	}
	if n := len(r.Failures); n > 0 {
		return fmt.Errorf("%d measurements failed", n)
	}
	if n := r.countMissedTargets(); n > 0 {
		return fmt.Errorf("%d events missed their target", n)
	}
	return nil
}
