package main

import (
	"context"
	"fmt"
	"math"
	"runtime"
	"testing"

	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// The columns of a micro table, which targets also use.
const (
	perPacket = "ns/packet"
	overFloor = "÷ floor"
	overOurs  = "÷ carom"
)

const (
	theLoads = "two dependent random loads"
	theFloor = "floor"
	oursBy32 = "carom: known flow, batch 32"
	oursBy1  = "carom: known flow, batch 1"
	oursBy64 = "carom: known flow, batch 64"
)

// runMicro measures the engine's time per packet that it forwards without translation, and that of reference code.
func runMicro(ctx context.Context, o *options) (*report, error) {
	r := newReport("micro")
	r.brief = true
	r.Notes = []string{
		fmt.Sprintf("Packets of 64 bytes of TCP over IPv4, flows in random order; %d rounds in the order ABC CBA, medians.", o.rounds),
		"Everything but the floor and the loads makes each packet by a copy of 64 bytes first.",
	}
	tables := map[int]*table{}
	for _, flows := range []int{1000, 100_000, 1_000_000} {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		t, err := microTable(flows, o.rounds)
		if err != nil {
			return nil, err
		}
		tables[flows] = t
		r.Tables = append(r.Tables, t)
	}
	others, err := otherFigures(o.rounds)
	if err != nil {
		return nil, err
	}
	r.Tables = append(r.Tables, others)
	r.Targets = microTargets(tables, others)
	return r, nil
}

// microTable measures packets of known flows, with this many flows in the table.
func microTable(flows, rounds int) (*table, error) {
	e, err := newEngine(flows+flows/4, firstPeerPolicy{})
	if err != nil {
		return nil, err
	}
	defer e.Close()
	e.fill(flows)
	c := contest{flows: flows}
	c.add(theLoads, newLoads(flows))
	c.add(theFloor, newFloor(flows))
	c.add(oursBy32, e.withBatches(32, dprtest.ACK))
	c.add(oursBy1, e.withBatches(1, dprtest.ACK))
	c.add(oursBy64, e.withBatches(64, dprtest.ACK))
	runtime.GC()
	all := c.measure(rounds)
	t := newTable(fmt.Sprintf("%d flows", flows), c.names, []string{perPacket, overFloor, overOurs})
	floor, ours := all[1].median(), all[2].median()
	for i, name := range c.names {
		t.Samples[i][0] = all[i]
		t.add(name, overFloor, all[i].median()/floor)
		t.add(name, overOurs, all[i].median()/ours)
	}
	return t, nil
}

// The rows of the last micro table.
const (
	rowPacketAllocs = "allocations per packet"
	rowFlowAllocs   = "allocations per new flow"
	rowGoroutines   = "1 → 2 goroutines on disjoint flows, throughput"
	rowNewHome      = "new flow, power-of-d, ns"
	rowNewRobin     = "new flow, round robin, ns"
	rowNewRatio     = "power-of-d ÷ round robin, new flows/s"
	rowFlowBytes    = "memory per flow in a full table, bytes"
)

const theValue = "value"

func otherFigures(rounds int) (*table, error) {
	t := newTable("others", []string{rowPacketAllocs, rowFlowAllocs, rowGoroutines, rowNewHome, rowNewRobin, rowNewRatio, rowFlowBytes},
		[]string{theValue})
	for _, measure := range []func(*table, int) error{flowMemory, allocations, goroutines, openings} {
		if err := measure(t, rounds); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// allocations returns the number of allocations for 32 packets.
func allocations(t *table, _ int) error {
	e, err := newEngine(1<<16, firstPeerPolicy{})
	if err != nil {
		return err
	}
	defer e.Close()
	e.fill(1000)
	order := randomFlows(1000)
	fresh := &flowOpener{engine: e, next: 1000}
	known := e.withBatches(32, dprtest.ACK)
	t.add(rowPacketAllocs, theValue, testing.AllocsPerRun(1000, func() { known.run(&order[0]) })/32)
	t.add(rowFlowAllocs, theValue, testing.AllocsPerRun(1000, func() { fresh.run(&order[0]) })/32)
	return nil
}

func goroutines(t *table, rounds int) error {
	const flows = 100_000
	e, err := newEngine(flows+flows/4, firstPeerPolicy{})
	if err != nil {
		return err
	}
	defer e.Close()
	e.fill(flows)
	for _, v := range measureScaling(e.withBatches(32, dprtest.ACK), e.withBatches(32, dprtest.ACK), flows, rounds) {
		t.add(rowGoroutines, theValue, v)
	}
	return nil
}

// openings compares the cost of new flows in a cluster of ten hosts.
func openings(t *table, rounds int) error {
	const room = 1 << 16 // soon full; then each flow replaces the oldest one
	c := contest{flows: room}
	for _, p := range []struct {
		row    string
		policy lb.Policy
	}{{rowNewHome, policies.PowerOfD{}}, {rowNewRobin, &policies.RoundRobin{}}} {
		e, err := newEngine(room, p.policy)
		if err != nil {
			return err
		}
		defer e.Close()
		c.add(p.row, &flowOpener{engine: e})
	}
	all := c.measure(rounds)
	for i, s := range all {
		for _, v := range s {
			t.add(c.names[i], theValue, v)
		}
	}
	t.add(rowNewRatio, theValue, all[1].median()/all[0].median())
	return nil
}

// flowMemory fills a table, and returns how much the process has grown.
func flowMemory(t *table, _ int) error {
	const flows = 4 << 20 // enough to make other memory irrelevant
	before := ownMemory()
	e, err := newEngine(flows, firstPeerPolicy{})
	if err != nil {
		return err
	}
	defer e.Close()
	e.fill(flows)
	if after := ownMemory(); !math.IsNaN(after) {
		t.add(rowFlowBytes, theValue, (after-before)/flows)
	}
	return nil
}

// microTargets returns the targets of the micro benchmarks.
func microTargets(tables map[int]*table, others *table) []target {
	of := func(row string) float64 { return others.median(row, theValue) }
	return []target{
		atMost("floor ÷ two dependent random loads, 1M flows",
			tables[1_000_000].median(theFloor, perPacket)/tables[1_000_000].median(theLoads, perPacket), 1.5),
		atMost("known flow, 1k flows, batch 32, over the floor", tables[1000].median(oursBy32, overFloor), 1.6),
		atMost("known flow, 1M flows, batch 32, over the floor", tables[1_000_000].median(oursBy32, overFloor), 1.3),
		atMost("allocations per packet", of(rowPacketAllocs), 0),
		atMost("allocations per new flow", of(rowFlowAllocs), 0),
		atLeast("1 → 2 goroutines on disjoint flows", of(rowGoroutines), 1.7),
		atLeast("power-of-d ÷ round robin, new flows/s", of(rowNewRatio), 0.95),
		atMost("bytes per flow, entry and bucket", of(rowFlowBytes), 72),
	}
}
