package main

import (
	"math/rand/v2"
	"slices"
	"time"
)

// A runner handles one packet of each of 32 flows.
type runner interface{ run(flows *[32]uint32) }

// turnLength is how long a runner runs at a time: much longer than reading the clock, and shorter than
// disturbances by other processes.
const turnLength = 100 * time.Millisecond

// A contest compares runners. In each round each runs twice, in the order ABC CBA, so that a machine that
// slows down affects all of them equally.
type contest struct {
	names   []string
	runners []runner
	flows   int
}

func (c *contest) add(name string, r runner) {
	c.names, c.runners = append(c.names, name), append(c.runners, r)
}

// measure returns the times per packet of each runner, in nanoseconds.
func (c *contest) measure(rounds int) []samples {
	all := make([]samples, len(c.runners))
	order := randomFlows(c.flows)
	for range rounds {
		for i := range c.runners {
			all[i] = append(all[i], timePerPacket(c.runners[i], order))
		}
		for i := len(c.runners) - 1; i >= 0; i-- {
			all[i] = append(all[i], timePerPacket(c.runners[i], order))
		}
	}
	return all
}

// randomFlows returns batches of flows in random order.
func randomFlows(flows int) [][32]uint32 {
	rng := rand.New(rand.NewPCG(1, 2))
	batches := make([][32]uint32, max(1024, flows/32))
	for i := range batches {
		for k := range batches[i] {
			batches[i][k] = uint32(rng.IntN(flows))
		}
	}
	return batches
}

func timePerPacket(r runner, order [][32]uint32) float64 {
	packets := 0
	start := time.Now()
	for at := 0; ; at = (at + 64) % (len(order) - 63) {
		for i := range 64 {
			r.run(&order[at+i])
		}
		packets += 64 * 32
		if took := time.Since(start); took > turnLength {
			return float64(took.Nanoseconds()) / float64(packets)
		}
	}
}

// measureScaling returns the throughput of two runners at the same time, on disjoint halves of the flows, divided
// by that of one runner alone.
func measureScaling(a, b runner, flows, rounds int) samples {
	order := randomFlows(flows / 2)
	other := slices.Clone(order)
	for i := range other {
		for k := range other[i] {
			other[i][k] += uint32(flows / 2)
		}
	}
	both := func() float64 { // packets a nanosecond
		second := make(chan float64)
		go func() { second <- 1 / timePerPacket(b, other) }()
		return 1/timePerPacket(a, order) + <-second
	}
	var all samples
	for range rounds {
		one := 1 / timePerPacket(a, order)
		two := both() + both()
		one += 1 / timePerPacket(a, order)
		all = append(all, two/one)
	}
	return all
}
