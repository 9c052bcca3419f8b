package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
)

// The rows of the table of BPF maps.
const (
	rowMapsLocal   = "local connection, bytes"
	rowMapsEntry   = "redirected connection, entry host, bytes"
	rowMapsServing = "redirected connection, serving host, bytes"
)

// measureMaps measures the routers' BPF maps. It must run before any other traffic, whose entries would
// expire meanwhile. The figures include neither sockets nor the data that is stored in them.
func (l *labRun) measureMaps() {
	if !listIncludes(l.o.only, "maps") || l.testbed(caromL2) == nil && l.testbed(caromLocal) == nil {
		return
	}
	columns := []string{"carom"}
	if l.o.baseline != "" {
		columns = append(columns, "baseline")
	}
	t := newTable("memory of BPF maps", []string{rowMapsLocal, rowMapsEntry, rowMapsServing}, columns)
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
		each, err := w.measurePerConnection()
		if err != nil {
			l.recordFailure("maps", w, err)
			continue
		}
		for i, row := range rows {
			t.add(row, column, each[i])
		}
	}
}

// mapInfo matches a BPF map in /proc/PID/fdinfo. Since Linux 6.4, memlock is the memory that it really uses.
var mapInfo = regexp.MustCompile(`(?s)memlock:\s+(\d+).*map_id:\s+(\d+)`)

// mapBytes returns the memory of the BPF maps that a process has open.
func mapBytes(pid int) (total float64) {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fdinfo/*", pid))
	seen := map[string]bool{}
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
	return total
}
