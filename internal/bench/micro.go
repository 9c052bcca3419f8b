package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"

	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// runMicro measures the engine's time per packet that it forwards without translation.
func runMicro(ctx context.Context, o *options) (*report, error) {
	r := newReport("micro")
	t := &table{Title: "one engine", Columns: []string{"median"}}
	r.Tables = []*table{t}
	if err := measureFlowMemory(t); err != nil { // first, while the process has no memory to reuse
		return nil, err
	}
	for _, flows := range []int{1000, 100_000, 1_000_000} {
		if err := cmp.Or(ctx.Err(), measureKnownFlows(t, flows, o.rounds)); err != nil {
			return nil, err
		}
	}
	return r, errors.Join(measureNewFlows(t, o.rounds), measureTwoGoroutines(t, o.rounds))
}

// newFilledEngine returns an engine with this many established flows.
func newFilledEngine(flows int) (*engine, error) {
	e, err := newEngine(flows+flows/4, firstPeerPolicy{})
	if err == nil {
		e.fill(flows)
	}
	return e, err
}

// measureKnownFlows measures packets of known flows, with this many flows in the table.
func measureKnownFlows(t *table, flows, rounds int) error {
	e, err := newFilledEngine(flows)
	if err != nil {
		return err
	}
	defer e.Close()
	c := contest{flows: flows}
	for _, batch := range []int{32, 1} {
		c.add(fmt.Sprintf("packet of one of %d flows, batch of %d, ns", flows, batch), e.withBatches(batch, dprtest.ACK))
	}
	runtime.GC()
	for i, times := range c.measure(rounds) {
		t.addRow(c.names[i], times)
	}
	return nil
}

// measureNewFlows measures the first packets of flows in a cluster of ten hosts.
func measureNewFlows(t *table, rounds int) error {
	const maxFlows = 1 << 16 // soon full; then each flow replaces the oldest one
	c := contest{flows: maxFlows}
	for _, p := range []struct {
		name   string
		policy lb.Policy
	}{{"power-of-d", policies.PowerOfD{}}, {"round robin", &policies.RoundRobin{}}} {
		e, err := newEngine(maxFlows, p.policy)
		if err != nil {
			return err
		}
		defer e.Close()
		c.add("new flow, "+p.name+", ns", &flowOpener{engine: e})
	}
	for i, times := range c.measure(rounds) {
		t.addRow(c.names[i], times)
	}
	return nil
}

func measureTwoGoroutines(t *table, rounds int) error {
	const flows = 100_000
	e, err := newFilledEngine(flows)
	if err != nil {
		return err
	}
	defer e.Close()
	t.addRow("throughput of two goroutines ÷ one", measureScaling(e.withBatches(32, dprtest.ACK), e.withBatches(32, dprtest.ACK), flows, rounds))
	return nil
}

// measureFlowMemory fills a table, and measures how much the process has grown.
func measureFlowMemory(t *table) error {
	const flows = 4 << 20 // enough to make other memory irrelevant
	before := ownMemory()
	e, err := newEngine(flows, firstPeerPolicy{})
	if err != nil {
		return err
	}
	defer e.Close()
	e.fill(flows)
	if after := ownMemory(); !math.IsNaN(after) {
		t.addRow("memory per flow in a full table, bytes", samples{(after - before) / flows})
	}
	return nil
}
