package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
)

// The rows of the table of BPF maps.
const (
	rowMapsIdle    = "idle router, MB"
	rowMapsLocal   = "local connection, bytes"
	rowMapsEntry   = "redirected connection, entry host, bytes"
	rowMapsServing = "redirected connection, serving host, bytes"
)

// measureMaps measures the routers' BPF maps. It must run before any other traffic, whose entries would
// expire meanwhile.
func (l *labRun) measureMaps() {
	if !listIncludes(l.o.only, "maps") || l.testbed(caromL2) == nil && l.testbed(caromLocal) == nil {
		return
	}
	columns := []string{"carom"}
	if l.o.baseline != "" {
		columns = append(columns, "baseline")
	}
	t := newTable("memory of BPF maps", []string{rowMapsIdle, rowMapsLocal, rowMapsEntry, rowMapsServing}, columns)
	l.report.Tables = append(l.report.Tables, t)
	l.addMaps(t, "carom", l.testbed(caromL2), l.testbed(caromLocal))
	l.addMaps(t, "baseline", l.testbed(baselineOf(caromL2)), l.testbed(baselineOf(caromLocal)))
}

// addMaps fills the column of one build. Either testbed may be nil.
func (l *labRun) addMaps(t *table, column string, redirected, local *testbed) {
	for w, rows := range map[*testbed][]string{redirected: {rowMapsEntry, rowMapsServing}, local: {rowMapsLocal}} {
		if w == nil {
			continue
		}
		idle, each, err := w.measurePerConnection()
		if err != nil {
			l.recordFailure("maps", w, err)
			continue
		}
		if w == redirected {
			t.add(rowMapsIdle, column, idle[0]/1e6)
		}
		for i, row := range rows {
			t.add(row, column, each[i])
		}
	}
}

// mapInfo matches a BPF map in /proc/PID/fdinfo. Since Linux 6.4, memlock is the memory that it really uses.
var mapInfo = regexp.MustCompile(`(?s)memlock:\s+(\d+).*map_id:\s+(\d+)`)

// mapBytes returns for each router the memory of the BPF maps that it has open.
func (w *testbed) mapBytes() (totals []float64, err error) {
	for _, router := range w.processes {
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fdinfo/*", router.PID()))
		total, seen := 0.0, map[string]bool{}
		for _, file := range files {
			info, _ := os.ReadFile(file) // empty if it was closed meanwhile
			m := mapInfo.FindStringSubmatch(string(info))
			if m == nil || seen[m[2]] {
				continue
			}
			seen[m[2]] = true
			size, _ := strconv.ParseFloat(m[1], 64) // only digits match
			total += size
		}
		if total == 0 {
			return nil, errors.New("a router has no BPF maps")
		}
		totals = append(totals, total)
	}
	return totals, nil
}
