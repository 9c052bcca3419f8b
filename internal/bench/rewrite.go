package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/carom-dpr/carom/internal/bench/rewrite"
)

// runRewrite measures translation by the engine and by its rivals.
func runRewrite(ctx context.Context, o *options) (*report, error) {
	r := newReport("rewrite")
	t := &table{Title: "flows, bytes", Columns: []string{"carom, ns"}}
	for _, name := range rewrite.Names[1:] {
		t.Columns = append(t.Columns, name+" "+overOurs)
	}
	least, allocations := map[string]float64{}, 0.0
	for _, c := range rewrite.Cases(rewrite.Few, rewrite.Many) {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		first := len(t.Rows)
		n, err := addRewrites(t, c, o.rounds)
		if err != nil {
			return nil, err
		}
		allocations = max(allocations, n)
		for _, row := range t.Rows[first:] {
			for _, name := range rewrite.Names[1:] {
				if ratio := t.median(row, name+" "+overOurs); c.Flows == rewrite.Few && (least[name] == 0 || ratio < least[name]) {
					least[name] = ratio
				}
			}
		}
	}
	r.Tables = []*table{t}
	what := func(name string) string { return fmt.Sprintf("%s %s, 1k flows, the least", name, overOurs) }
	r.Targets = []target{
		atLeast(what(rewrite.Gopacket), least[rewrite.Gopacket], 1.5),
		reported(what(rewrite.InPlace), least[rewrite.InPlace]),
		atLeast(what(rewrite.Gvisor), least[rewrite.Gvisor], 5),
		atMost(rowPacketAllocs, allocations, 0),
	}
	return r, nil
}

// addRewrites adds a row for each size of packets, and returns the engine's allocations per packet.
func addRewrites(t *table, c rewrite.Case, rounds int) (allocations float64, err error) {
	all, err := rewrite.New(c)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, all.Close()) }()
	runtime.GC()
	for _, size := range []int{rewrite.Short, rewrite.Long} {
		race := contest{flows: 1}
		for _, who := range all.Contestants {
			who.SetSize(size)
			race.add(who.Name, rewriter{who})
		}
		times := race.measure(rounds)
		line := make([]samples, len(t.Columns))
		line[0] = times[0]
		for i, who := range all.Contestants {
			if err := who.Verify(); err != nil {
				return 0, err
			}
			for round := 0; i > 0 && round < len(times[i]); round++ {
				line[i] = append(line[i], times[i][round]/times[0][round])
			}
		}
		t.Rows = append(t.Rows, fmt.Sprintf("%s, %d", strings.ReplaceAll(c.String(), "/", ", "), size))
		t.Samples = append(t.Samples, line)
		allocations = max(allocations, testing.AllocsPerRun(1000, all.Contestants[0].Run)/rewrite.Batch)
	}
	return allocations, nil
}

// A rewriter is a runner that has its own order of flows.
type rewriter struct{ *rewrite.Contestant }

func (r rewriter) run(*[rewrite.Batch]uint32) { r.Run() }
