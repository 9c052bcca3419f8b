package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// A guest of .ci/kernels has one processor, and its clock counts instructions. So the time that a client needs for
// one thing after another is the work of all hosts together, however busy the real machine is.
// Client and server are Go programs, whose schedulers change the count of a round trip by some 20,000 instructions.
// So differences in the row of round trips mean nothing. IPVS's packets take the same paths as carom's by link.

const (
	rowTrip       = "round trip of a byte"
	rowConnection = "connection with one request"

	ipvs = "IPVS, direct routing"
	// repetitions is how often a round does each thing.
	repetitions = 200
)

// runInstructions compares carom with IPVS, which many kernels have only as a module, or not at all.
// Each figure is the tenth percentile of its samples, which leaves out the routers' periodic work.
func runInstructions(ctx context.Context, o *options) (*report, error) {
	const command = `go run -exec "$PWD/.ci/kernels 6.1" ./internal/lab/bench -instructions`
	if name, _ := os.Hostname(); name != "guest" {
		return nil, errors.New("only a guest counts instructions: run " + command)
	}
	contestants := []forwarder{
		{name: direct, setUp: setUpDirect}, {name: oneHop, setUp: setUpOneHop}, {name: ipvs, setUp: setUpIPVS},
		{name: caromL2, setUp: setUpRedirect}, {name: caromLocal, setUp: setUpLocal},
	}
	var columns []string
	for _, f := range contestants {
		columns = append(columns, f.name)
	}
	r, t := newReport("instructions"), newTable("thousands of instructions", []string{rowTrip, rowConnection}, columns)
	for _, f := range contestants { // one at a time, since idle routers would count for the others
		starts, rounds := 1, max(o.rounds, 1)
		if f.name == caromL2 { // Its count also differs from one start to the next.
			starts, rounds = rounds, starts
		}
		for range starts {
			w, err := newTestbed(ctx, f)
			if err != nil {
				return nil, err
			}
			if err := errors.Join(w.countInstructions(t, rounds), w.Close()); err != nil {
				return nil, fmt.Errorf("%s: %w", w.name, err)
			}
		}
	}
	r.Command, r.Tables = command, []*table{t}
	// The count of a router's instructions depends on the state of Go's runtime, so one ratio would mislead.
	ranges := newTable(caromL2+" ÷ "+ipvs, nil, []string{"least", "median", "most"})
	for _, row := range t.Rows {
		ratios := t.ratios(row, caromL2, ipvs)
		ranges.addRow(row, samples{slices.Min(ratios)}, ratios, samples{slices.Max(ratios)})
	}
	r.Tables = append(r.Tables, ranges)
	return r, nil
}

// countInstructions fills the testbed's column.
func (w *testbed) countInstructions(t *table, rounds int) error {
	if err := w.Sleep(syncTime); err != nil {
		return err
	}
	return w.client.Do(func() error {
		to, b := netip.AddrPortFrom(w.target, bulkPort).String(), make([]byte, 1)
		// exchange sends a byte, and requires the server's name in return.
		exchange := func(c net.Conn, send byte) error {
			b[0] = send
			if _, err := c.Write(b); err != nil {
				return err
			}
			if _, err := io.ReadFull(c, b); err != nil || b[0] == w.servingName() {
				return err
			}
			return fmt.Errorf("the response is %q", b)
		}
		open := func(command byte) (net.Conn, error) {
			c, err := net.Dial("tcp", to)
			if err != nil {
				return nil, err
			}
			c.SetDeadline(time.Now().Add(launch.StartTimeout))
			return c, exchange(c, command)
		}
		echo, err := open(cmdEcho)
		if err != nil {
			return err
		}
		defer echo.Close()
		for row, do := range map[string]func() error{
			rowTrip: func() error { return exchange(echo, w.servingName()) },
			rowConnection: func() error {
				c, err := open(cmdName)
				if c != nil {
					c.Close()
				}
				return err
			},
		} {
			for range rounds {
				took := make([]time.Duration, repetitions)
				for i := range took {
					began := time.Now()
					if err := do(); err != nil {
						return fmt.Errorf("%s: %w", row, err)
					}
					took[i] = time.Since(began)
				}
				slices.Sort(took) // most include a varying amount of work by Go's scheduler
				t.add(row, w.name, float64(took[repetitions/10].Nanoseconds())/1000)
			}
		}
		return nil
	})
}

// setUpIPVS makes the entry host a director with least connections. The server has the virtual address, too, but does
// not announce it by ARP.
func setUpIPVS(w *testbed) error {
	virtual := port(0, 100).Addrs[0].Addr()
	w.target = virtual
	service := netip.AddrPortFrom(virtual, bulkPort)
	if err := errors.Join(w.server.SetSysctl("net.ipv4.conf.all.arp_ignore", "1"), w.server.SetSysctl("net.ipv4.conf.all.arp_announce", "2")); err != nil {
		return err
	}
	for _, step := range []struct {
		at      *lab.Host
		command string
	}{
		{w.server, fmt.Sprintf("ip address add %v/32 dev lo", virtual)},
		{w.entry, fmt.Sprintf("ip address add %v/32 dev eth0", virtual)},
		{w.entry, "modprobe -a ip_vs ip_vs_lc"},
		{w.entry, fmt.Sprintf("ipvsadm --add-service --tcp-service %v --scheduler lc", service)},
		{w.entry, fmt.Sprintf("ipvsadm --add-server --tcp-service %v --real-server %v --gatewaying", service, w.server.Addr4())},
	} {
		words := strings.Fields(step.command)
		if _, err := step.at.Run(exec.Command(words[0], words[1:]...)); err != nil {
			return err
		}
	}
	return nil
}
