package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"

	"github.com/carom-dpr/carom/internal/bench/rewrite"
)

// runRewrite measures translation by the engine and by its alternatives.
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
		race := contest{flows: 1}
		for _, who := range all.Contestants {
			who.SetSize(size)
			race.add(who.Name, rewriter{who})
		}
		times := race.measure(rounds)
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

// A rewriter is a runner that has its own order of flows.
type rewriter struct{ *rewrite.Contestant }

func (r rewriter) run(*[rewrite.Batch]uint32) { r.Run() }
