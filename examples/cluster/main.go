// Command cluster builds a whole carom cluster on one machine, and sends HTTP requests to it,
// each on its own connection. In a first run the hosts serve the clients that dial them, as
// with round-robin DNS alone. In a second run they also redirect connections. Each host can
// serve a limited number of requests at a time, and clients dial some hosts more than others.
//
// This program is a demonstration of package dpr/node. It imports internal packages, so a copy does not build in
// another module.
//
// With -net kernel each host is a network namespace with the kernel's TCP stack, a TUN, a
// router and a web server. This needs permission to create network namespaces. With -net
// memory the same engines run over links in memory, with gVisor's TCP stacks, on any system
// and without privileges. By default the program uses the kernel if it can, and says which
// one it uses. If routers cannot start in the kernel's network, it says why, and uses memory.
// In the kernel's network, -datapath chooses between BPF and the router in user space.
//
// With -page there is one run, with carom, which lasts until it is interrupted. Meanwhile the program
// serves the cluster's web page on a loopback address, and prints the link. Failed requests are not
// reported then.
//
// Exit status: 0 if every request got its response from the address that was dialled, 1 if not or
// if the cluster could not be built, 2 for invalid arguments.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/loadinfo/resource"
)

func main() {
	runIfChild()
	os.Exit(run(lab.UntilSignal()))
}

func run(ctx context.Context) int {
	o, err := parseOptions(os.Args[1:], os.Stderr)
	if errors.Is(err, flag.ErrHelp) {
		return 0
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "cluster:", err)
		return 2
	}
	summary, err := o.openJSON() // before the runs, so that a wrong path wastes no time
	if err != nil {
		fmt.Fprintln(os.Stderr, "cluster:", err)
		return 2
	}
	r, err := runAndShow(ctx, o)
	if err != nil {
		fmt.Fprintln(os.Stderr, "cluster:", err)
		return 1
	}
	if summary != nil {
		if err := r.writeJSON(summary); err != nil {
			fmt.Fprintln(os.Stderr, "cluster:", err)
			return 1
		}
	}
	for ; r != nil; r = r.Without {
		if r.Failed > 0 || r.WrongSource > 0 {
			return 1
		}
	}
	return 0
}

// A cluster is what runs the load: kernel or memory.
type cluster interface {
	// runLoad returns when all requests have ended.
	runLoad(ctx context.Context) error
	// result returns the counts so far.
	result() *result
	// page returns the first host's page. It needs -page.
	page() (page, error)
	Close() error
}

// runAndShow does all runs, shows their results, and returns the last one.
func runAndShow(ctx context.Context, o options) (last *result, err error) {
	out := os.Stdout
	if o.JSON == "-" {
		out = os.Stderr
	}
	fmt.Fprintln(out, "This example runs a cluster of web servers on this machine, and shows how evenly they are loaded.")
	warnIfBusy(out, resource.CPUs())
	build, err := o.network(out)
	if err != nil {
		return nil, err
	}
	last, err = newScreen(out).runAll(ctx, build, &o)
	if errors.Is(err, errNoKernelCluster) && o.mayUseMemory() {
		return newScreen(out).runAll(ctx, o.fallBack(out, err), &o)
	}
	return last, err
}

// warnIfBusy measures for a moment, while this program does nothing, how busy the processors are.
func warnIfBusy(out io.Writer, processors resource.Meter) {
	_, _ = processors.Measure(time.Now()) // the first measurement only begins the interval
	time.Sleep(300 * time.Millisecond)
	if use, err := processors.Measure(time.Now()); err == nil && use.Capacity-use.Used < min(1, use.Capacity/2) {
		fmt.Fprintf(out, "warning: other programs keep the processors %.0f %% busy, so the figures below say little\n", 100*use.Used/use.Capacity)
	}
}

// runAll does all runs in one kind of cluster. With -page there is no result.
func (s *screen) runAll(ctx context.Context, build builder, o *options) (last *result, err error) {
	if o.Page {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		return nil, showPage(ctx, s.w, build, o, ln)
	}
	runs := o.runs()
	for i := range runs {
		if last, err = s.runOnce(ctx, build, &runs[i], last, i == len(runs)-1); err != nil {
			return nil, err
		}
	}
	return last, nil
}

// runOnce builds a cluster, runs the load and removes the cluster. The last run is shown next to
// the one before it.
func (s *screen) runOnce(ctx context.Context, build builder, o *options, before *result, last bool) (r *result, err error) {
	c, err := build(ctx, *o)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	if err := s.watch(ctx, c, o); err != nil {
		return nil, err
	}
	r = resultOf(c, o)
	r.Without = before
	s.clear()
	if !last {
		return r, nil
	}
	if r.Datapath != "" {
		fmt.Fprintf(s.w, "datapath: %s\n", r.Datapath)
	}
	if before == nil {
		r.print(s.w)
	} else {
		s.compare(before, r)
	}
	return r, nil
}

// resultOf returns the final result of a run.
func resultOf(c cluster, o *options) *result {
	r := c.result()
	r.Policy = o.Policy
	r.Imbalance = imbalance(r.Hosts)
	r.LatencyMS = summarize(r.latencies)
	return r
}

// watch runs the load and shows its progress.
func (s *screen) watch(ctx context.Context, c cluster, o *options) error {
	done := make(chan error, 1)
	go func() { done <- c.runLoad(ctx) }()
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case err := <-done:
			return err
		case now := <-tick.C:
			r := c.result()
			s.draw(label(o.Policy), r.Hosts, r.Requests, o.Requests, now)
		}
	}
}

var (
	errInterrupted     = errors.New("interrupted")
	errNoKernelCluster = errors.New("the kernel's network cannot be used")
)

// A builder makes a cluster.
type builder func(context.Context, options) (cluster, error)

// network returns the builder for the kind of cluster in the options. It prints which one, and
// why.
func (o *options) network(out io.Writer) (builder, error) {
	if o.Net == "memory" {
		fmt.Fprintf(out, "network: in memory\n%v\n", o)
		return newMemoryCluster, nil
	}
	err := kernelAvailable()
	if err == nil {
		fmt.Fprintf(out, "network: the kernel's, one namespace per host\n%v\n", o)
		return newKernelCluster, nil
	}
	if !o.mayUseMemory() {
		flags := strings.Join(o.kernelFlags(), " ")
		return nil, fmt.Errorf("%s needs network namespaces: run as root on Linux, or leave out %s (%w)", flags, flags, err)
	}
	return o.fallBack(out, fmt.Errorf("network namespaces are not available\n  (%w)", err)), nil
}

// mayUseMemory reports whether the options leave the choice of the network to the program.
func (o *options) mayUseMemory() bool {
	return len(o.kernelFlags()) == 0
}

// kernelFlags returns those of the given flags that need the kernel's network.
func (o *options) kernelFlags() (flags []string) {
	if o.Net == "kernel" {
		flags = append(flags, "-net kernel")
	}
	if o.Server != "builtin" {
		flags = append(flags, "-server "+o.Server)
	}
	if o.Datapath != "auto" {
		flags = append(flags, "-datapath "+o.Datapath)
	}
	return flags
}

// fallBack returns the builder for a cluster in memory, and prints why.
func (o *options) fallBack(out io.Writer, why error) builder {
	fmt.Fprintf(out, "network: in memory, since %v\n%v\n", why, o)
	return newMemoryCluster
}
