package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// runMemory measures the footprint of HAProxy and of the routers, before and after many connections. The routers
// are embedded in this program, which is several megabytes larger than the command carom, so the command may need less.
func runMemory(ctx context.Context, o *options) (_ *report, err error) {
	if err := errors.Join(checkInstalled("wrk"), checkInstalled("haproxy")); err != nil {
		return nil, err
	}
	columns := []string{haproxy, caromL2, userspaceL2}
	l := &labRun{ctx: ctx, o: &options{forwarders: columns, pause: o.pause}, report: newReport("memory")}
	defer func() { err = errors.Join(err, l.close()) }()
	if err := l.buildTestbeds(); err != nil {
		return nil, err
	}
	t := newTable("anonymous memory and BPF maps, MB", nil, columns)
	l.report.Tables = []*table{t}
	if err := l.addFootprints(t, "idle"); err != nil {
		return nil, err
	}
	own, err := footprint(os.Getpid())
	if err != nil {
		return nil, err
	}
	l.report.Notes = append(l.report.Notes, fmt.Sprintf("The routers are embedded in this program, which takes %.1f MB without one.", own/1e6))
	connections := cmp.Or(o.connections, 100_000)
	for _, w := range l.testbeds {
		logProgress("%d connections through %s", connections, w.name)
		for made := 0; made < connections; {
			result, err := w.runWrk(0.5, closeHeader)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", w.name, err)
			}
			made += int(result.requests)
		}
	}
	return l.report, l.addFootprints(t, fmt.Sprintf("%v after %d connections", o.pause, connections))
}

// addFootprints pauses, and then adds a row with the largest process of each testbed.
func (l *labRun) addFootprints(t *table, row string) error {
	if !cadence.Sleep(l.ctx, l.o.pause) {
		return l.ctx.Err()
	}
	var line []samples
	for _, column := range t.Columns {
		most := 0.0
		for _, pid := range pidsOf(l.testbed(column).processes) {
			size, err := footprint(pid)
			if err != nil {
				return err
			}
			most = max(most, size)
		}
		line = append(line, samples{most / 1e6})
	}
	t.addRow(row, line...)
	return nil
}
