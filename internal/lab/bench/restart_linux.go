package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// Three hosts have a persistent service. One client keeps dialling h1, which has weight 0, so each connection needs the
// routers of h1 and of the host to which the client is bound. The gap of a restart is the longest time between two
// SYNs that got through at their first try.

const (
	entryRestarts   = "the entry host's router restarts"
	servingRestarts = "the serving host's router restarts"

	// synSpacing is the time between two of the client's SYNs, and so the resolution of a gap.
	synSpacing = 20 * time.Millisecond
	// firstTryTimeout ends a dial before its SYN is retransmitted.
	firstTryTimeout = 900 * time.Millisecond
	// calmTime is how long the routers are left alone before a restart, so that it is not taken for a crash loop.
	calmTime = 3 * time.Second
)

// runRestart measures for how long a router's restart lets clients wait.
func runRestart(ctx context.Context, o *options) (_ *report, err error) {
	if err := lab.Available(); err != nil {
		return nil, err
	}
	var clusters []*restartCluster
	var columns []string
	defer func() {
		for _, c := range clusters {
			c.Kill()
			err = errors.Join(err, c.Close())
		}
	}()
	programs := []string{""}
	if o.baseline != "" {
		programs = append(programs, o.baseline)
	}
	for _, datapath := range []string{"bpf", "userspace"} {
		for _, program := range programs {
			c := &restartCluster{name: datapath, inUserspace: datapath == "userspace"}
			if program != "" {
				c.name = baselineOf(datapath)
			}
			if c.cluster, err = newCluster(ctx, launch.Config{Hosts: 3, Program: program}); err != nil {
				return nil, err
			}
			clusters = append(clusters, c)
			columns = append(columns, c.name)
			if err := c.start(); err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
		}
	}

	t := newTable("from the old router's last placement to the new one's first, s", []string{entryRestarts, servingRestarts}, columns)
	for round := range o.rounds {
		for _, row := range t.Rows {
			for _, c := range clusters {
				gap, err := c.measureGap(row)
				if err != nil {
					return nil, fmt.Errorf("%s, %s: %w", c.name, row, err)
				}
				logProgress("round %d, %s, %s: %v", round+1, c.name, row, gap.Round(time.Millisecond))
				t.add(row, c.name, gap.Seconds())
			}
		}
	}
	r := newReport("restart")
	r.Tables = []*table{t}
	return r, nil
}

type restartCluster struct {
	cluster
	name        string
	inUserspace bool
	pins        string // a BPF file system, with a folder for each host
}

func (c *restartCluster) start() (err error) {
	if c.pins, err = c.BPFDir(); err != nil {
		return err
	}
	for i, h := range c.Hosts {
		if err := os.Mkdir(filepath.Join(c.pins, h.Name()), 0o700); err != nil {
			return err
		}
		if _, err := c.Start(h, &serverRole{Name: serverName(i), Web: httpPort}); err != nil {
			return err
		}
	}
	return c.StartRouters(c.router)
}

func (c *restartCluster) router(i int) launch.Role {
	h := c.Hosts[i]
	r := &nodeRole{
		ID:          h.Name(),
		Addr:        h.Addr4(),
		Peers:       reportAddrs(c.Hosts),
		Policy:      "rr",
		Persistence: 5 * time.Minute,
		Pin:         filepath.Join(c.pins, h.Name()),
	}
	if i == 0 {
		r.Weight = new(0)
	}
	if c.inUserspace {
		r.Userspace = &userspaceRouter{}
	}
	return r
}

// findServingHost returns the index of the host to which the client is bound.
func (c *restartCluster) findServingHost() (int, error) {
	name, err := c.callServer(c.client, c.Hosts[0].Addr4(), cmdName, 1)
	if err != nil {
		return 0, err
	}
	for i := 1; i < len(c.Hosts); i++ {
		if name[0] == serverName(i) {
			return i, nil
		}
	}
	return 0, errors.New("the entry host has served the client itself")
}

// measureGap restarts the router that a row names.
func (c *restartCluster) measureGap(row string) (time.Duration, error) {
	if err := c.Sleep(calmTime); err != nil {
		return 0, err
	}
	serving, err := c.findServingHost()
	if err != nil {
		return 0, err
	}
	restarted := 0
	if row == servingRestarts {
		restarted = serving
	}

	dialer := c.startDialing()
	err = c.restart(restarted, dialer)
	gap := dialer.stop()
	if err != nil {
		return 0, err
	}
	if after, err := c.findServingHost(); err != nil || after != serving {
		return 0, errors.Join(errors.New("the client has lost its host"), err)
	}
	return gap, nil
}

// restart replaces the i-th host's router, and waits until clients get through again.
func (c *restartCluster) restart(i int, dialer *steadyDialer) error {
	if err := dialer.awaitSuccess(); err != nil {
		return err
	}
	if err := c.Stop(c.Routers[i], syscall.SIGTERM); err != nil {
		return err
	}
	if err := c.StartRouter(i, c.router(i)); err != nil {
		return err
	}
	if err := c.AwaitReady(c.Routers[i]); err != nil {
		return err
	}
	return dialer.awaitSuccess()
}

// A steadyDialer opens a connection to the entry host in each synSpacing.
type steadyDialer struct {
	cluster *restartCluster
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu        sync.Mutex
	succeeded []time.Time // when the SYNs were sent that got through at their first try
}

func (c *restartCluster) startDialing() *steadyDialer {
	ctx, cancel := context.WithCancel(c.Context())
	d := &steadyDialer{cluster: c, cancel: cancel}
	d.running.Go(func() {
		for cadence.Sleep(ctx, synSpacing) {
			d.running.Go(d.dial)
		}
	})
	return d
}

func (d *steadyDialer) dial() {
	c := d.cluster
	ctx, cancel := context.WithTimeout(c.Context(), firstTryTimeout)
	defer cancel()
	sent := time.Now()
	conn, err := c.client.DialContext(ctx, "tcp", netip.AddrPortFrom(c.Hosts[0].Addr4(), httpPort).String())
	if err != nil {
		return
	}
	conn.Close()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.succeeded = append(d.succeeded, sent)
}

// awaitSuccess waits until a SYN gets through that has yet to be sent.
func (d *steadyDialer) awaitSuccess() error {
	began := time.Now()
	return d.cluster.Await(launch.StartTimeout, func() error {
		d.mu.Lock()
		defer d.mu.Unlock()
		if !slices.ContainsFunc(d.succeeded, began.Before) {
			return errors.New("no client gets through")
		}
		return nil
	})
}

// stop ends the dialling, and returns the longest time between two SYNs that got through.
func (d *steadyDialer) stop() (gap time.Duration) {
	d.cancel()
	d.running.Wait()
	slices.SortFunc(d.succeeded, time.Time.Compare)
	for i := 1; i < len(d.succeeded); i++ {
		gap = max(gap, d.succeeded[i].Sub(d.succeeded[i-1]))
	}
	return gap
}
