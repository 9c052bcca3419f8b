package main

import (
	"errors"
	"fmt"
)

// Rows that only carom has.
const (
	rowQuiet       = "paced upload, quiet, Mbit/s"
	rowFlood       = "paced upload under a flood, Mbit/s"
	rowFloodShare  = "paced upload under a flood ÷ quiet"
	rowFloodReset  = "connections that broke under a flood"
	rowFloodIdle   = "CPU idle under the flood, %"
	rowFloodMemory = "router's memory after the second flood ÷ after the first"
	rowHighFlood   = "paced upload under a flood above the limit for SYNs ÷ quiet"
	rowHighIdle    = "CPU idle under that flood, %"
)

var floodRows = []string{rowQuiet, rowFlood, rowFloodShare, rowFloodReset, rowFloodIdle, rowFloodMemory, rowHighFlood, rowHighIdle}

const (
	// The transfers that a flood must not slow down.
	pacedConns = 20
	pacedRate  = 200e6 / 8 // of all together, bytes a second
	// floodSYNs is twice the table.
	floodSYNs = 2 * floodTable
	// lowFlood and highFlood are in SYNs a second. lowFlood is below the router's limit, and does not
	// use all processor time. Without that limit, highFlood would take most of the throughput.
	lowFlood, highFlood = 15_000, 60_000
)

// flood measures transfers with a steady rate, without other traffic and during SYN floods.
func (l *labRun) flood(round int) {
	w := l.testbed(caromFlood)
	if w == nil || l.ctx.Err() != nil {
		return
	}
	if err := l.floods(w); err != nil {
		l.recordFailure("flood", w, err)
		return
	}
	l.progress("round %d: flood: %.4g of quiet", round+1, l.aside.median(rowFloodShare, asideColumn))
}

func (l *labRun) floods(w *testbed) error {
	quiet, err := w.paced(0)
	if err != nil {
		return err
	}
	low, err := w.paced(lowFlood)
	if err != nil {
		return err
	}
	// The table is full now, and uses all of its memory.
	before, err := residentMemory(withWorkers(w.forwarder[:1]))
	if err != nil {
		return err
	}
	high, err := w.paced(highFlood)
	if err != nil {
		return err
	}
	after, err := residentMemory(withWorkers(w.forwarder[:1]))
	if err != nil {
		return err
	}
	for row, v := range map[string]float64{
		rowQuiet: quiet.mbits, rowFlood: low.mbits, rowFloodShare: low.mbits / quiet.mbits,
		rowFloodReset: float64(low.broken), rowFloodIdle: low.idle, rowFloodMemory: after / before,
		rowHighFlood: high.mbits / quiet.mbits, rowHighIdle: high.idle,
	} {
		l.aside.add(row, asideColumn, v)
	}
	return nil
}

type paced struct {
	mbits, idle float64
	broken      int
}

// paced runs the transfers during a flood with this rate, which begins when they are established.
// Without a flood they take as long as with the shortest one.
func (w *testbed) paced(rate int) (p paced, err error) {
	seconds := float64(floodSYNs) / highFlood
	if rate > 0 {
		seconds = float64(floodSYNs) / float64(rate)
	}
	c, err := startRole(w.client.Host, "paced upload", role{Client: &clientRole{
		Action: "upload", To: w.target.String(), Conns: pacedConns, Seconds: seconds, Pace: pacedRate / pacedConns,
	}})
	if err != nil {
		return p, err
	}
	if err := c.awaitReady(w.ctx); err != nil {
		return p, errors.Join(err, c.stop())
	}
	before, err := machineCPU()
	if err != nil {
		return p, errors.Join(err, c.stop())
	}
	if rate > 0 {
		err = w.runFlood(floodRole{To: w.target, SYNs: floodSYNs, Seconds: seconds})
	}
	m, cerr := c.result(w.ctx)
	if err = errors.Join(err, cerr); err != nil || m.Client == nil {
		return p, fmt.Errorf("transfers at %d SYNs a second: %w", rate, err)
	}
	after, err := machineCPU()
	cpu := after.since(before)
	p.mbits = float64(m.Client.Bytes) * 8 / 1e6 / m.Client.Seconds
	p.idle, p.broken = 100*cpu.idle/(cpu.idle+cpu.busy), m.Client.Broken
	return p, err
}

// runFlood returns when the flood is over.
func (w *testbed) runFlood(r floodRole) error {
	c, err := startRole(w.flooder.Host, "flood", role{Flood: &r})
	if err != nil {
		return err
	}
	_, err = c.result(w.ctx)
	return err
}

// labTargets returns the targets of the lab that need no duels.
func labTargets(main, aside *table) []target {
	of := func(row string) float64 { return aside.median(row, asideColumn) }
	return []target{
		atLeast("new redirected connections/s ÷ HAProxy's", main.ratio(rowHTTPConn, carom, haproxy), 1),
		atLeast("transfers at 200 Mbit/s under a SYN flood ÷ quiet", of(rowFloodShare), 0.9),
		atMost("connections that broke under it", of(rowFloodReset), 0),
		atMost("router's memory after another flood ÷ before it", of(rowFloodMemory), 1.1),
		atLeast("CPU idle under it, % (the flood's measure)", of(rowFloodIdle), 30),
	}
}
