package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/lab/bench/rewrite"
)

// runRewrite measures translation by the engine and by its alternatives.
// The engine also tracks each flow's state and timeouts, and is safe for concurrent use. With a million flows it
// beats even the floor, since it prefetches the entries of a whole batch.
func runRewrite(ctx context.Context, o *options) (*report, error) {
	r := newReport("rewrite")
	t := &table{Title: "flows, bytes", Columns: []string{"carom, ns"}}
	for _, name := range rewrite.Names[1:] {
		t.Columns = append(t.Columns, name+" ÷ carom")
	}
	for _, c := range rewrite.Cases(rewrite.Few, rewrite.Many) {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if err := measureRewrites(t, c, o.rounds); err != nil {
			return nil, err
		}
	}
	r.Tables = []*table{t}
	return r, nil
}

// measureRewrites adds a row for each size of packets.
func measureRewrites(t *table, c rewrite.Case, rounds int) (err error) {
	all, err := rewrite.New(c)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, all.Close()) }()
	runtime.GC()
	for _, size := range []int{rewrite.Short, rewrite.Long} {
		for _, who := range all.Contestants {
			who.SetSize(size)
		}
		times := takeTurns(all.Contestants, rounds)
		line := make([]samples, len(t.Columns))
		for i, who := range all.Contestants {
			if err := who.Verify(); err != nil {
				return err
			}
			line[i] = times[i].dividedBy(times[0])
		}
		line[0] = times[0]
		t.addRow(fmt.Sprintf("%s, %d", strings.ReplaceAll(c.String(), "/", ", "), size), line...)
	}
	return nil
}

// takeTurns returns the times per packet of each contestant, in nanoseconds. In each round each runs twice, in the
// order ABC CBA, so that a machine that slows down affects all of them equally.
func takeTurns(contestants []*rewrite.Contestant, rounds int) []samples {
	times := make([]samples, len(contestants))
	for range rounds {
		for i, who := range contestants {
			times[i] = append(times[i], timePerPacket(who))
		}
		for i, who := range slices.Backward(contestants) {
			times[i] = append(times[i], timePerPacket(who))
		}
	}
	return times
}

// turnLength is how long a contestant runs at a time: much longer than reading the clock, and shorter than
// disturbances by other processes.
const turnLength = 100 * time.Millisecond

func timePerPacket(who *rewrite.Contestant) float64 {
	packets, start := 0, time.Now()
	for time.Since(start) < turnLength {
		for range 64 {
			who.Run()
			packets += rewrite.Batch
		}
	}
	return float64(time.Since(start).Nanoseconds()) / float64(packets)
}
