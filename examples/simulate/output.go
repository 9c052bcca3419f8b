package main

import (
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

// A column is a value of a run's result.
type column struct {
	name    string
	meaning string // with the unit; it explains the table and labels an axis
	of      func(r *sim.Result) float64
}

// columns are all columns. Those with a star are also in the printed table.
var columns = []column{
	{"*mean", "mean response time, in lifetimes", func(r *sim.Result) float64 { return r.Mean }},
	{"*p50", "median response time, in lifetimes", func(r *sim.Result) float64 { return r.P50 }},
	{"*p99", "99th percentile of response times, in lifetimes", func(r *sim.Result) float64 { return r.P99 }},
	{"*p99.9", "99.9th percentile of response times, in lifetimes", func(r *sim.Result) float64 { return r.P999 }},
	{"wait_p99", "99th percentile of waits, in lifetimes", func(r *sim.Result) float64 { return r.WaitP99 }},
	{"*redirected", "share of connections that were redirected", func(r *sim.Result) float64 { return r.Share }},
	{"*imbalance", "standard deviation of the hosts' connections", func(r *sim.Result) float64 { return r.Imbalance }},
	{"*fullest", "connections at the fullest host, on average", func(r *sim.Result) float64 { return r.Fullest }},
	{"in_system", "connections at all hosts, on average", func(r *sim.Result) float64 { return r.InSystem }},
	{"arrived", "connections that arrived", func(r *sim.Result) float64 { return float64(r.Arrived) }},
	{"*finished", "requests that were served", func(r *sim.Result) float64 { return float64(r.Finished) }},
	{"*refused", "connections that found no room", func(r *sim.Result) float64 { return float64(r.Refused) }},
	{"*lost", "connections whose host died", func(r *sim.Result) float64 { return float64(r.Lost) }},
	{"*reports", "load reports that were sent", func(r *sim.Result) float64 { return float64(r.Reports) }},
	{"*bytes", "bytes of all load reports", func(r *sim.Result) float64 { return float64(r.ReportBytes) }},
	{"report_rate", "bytes of reports per host and lifetime", func(r *sim.Result) float64 { return r.ReportRate }},
	{"notices", "load notices per connection", func(r *sim.Result) float64 { return r.Notices }},
}

// columnOf returns the column with this name.
func columnOf(name string) (column, error) {
	var names []string
	for _, c := range columns {
		c.name = strings.TrimPrefix(c.name, "*")
		if c.name == name {
			return c, nil
		}
		names = append(names, c.name)
	}
	return column{}, fmt.Errorf("there is no column %q: use %s", name, strings.Join(names, ", "))
}

// labels returns the values of the swept fields.
func (s *study) labels(sc sim.Scenario) (list []string) {
	for _, a := range s.Sweep {
		list = append(list, sc.Get(a.Field))
	}
	return list
}

func (s *study) writeTable(w io.Writer, results []sim.Result) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', tabwriter.AlignRight)
	var head []string
	for _, a := range s.Sweep {
		head = append(head, a.Field)
	}
	for _, c := range columns {
		if name, show := strings.CutPrefix(c.name, "*"); show {
			head = append(head, name)
		}
	}
	fmt.Fprintln(t, strings.Join(head, "\t")+"\t")
	for i := range results {
		row := s.labels(results[i].Scenario)
		for _, c := range columns {
			if strings.HasPrefix(c.name, "*") {
				row = append(row, formatNumber(c.of(&results[i])))
			}
		}
		fmt.Fprintln(t, strings.Join(row, "\t")+"\t")
	}
	return t.Flush()
}

// explainColumns says what the columns of the printed table mean.
func explainColumns(w io.Writer) {
	fmt.Fprintln(w, "\nA lifetime is the mean time that a host needs to serve a connection.")
	for _, c := range columns {
		if name, show := strings.CutPrefix(c.name, "*"); show {
			fmt.Fprintf(w, "  %-10s  %s\n", name, c.meaning)
		}
	}
}

// formatNumber formats a number with about three digits, and counts as integers.
func formatNumber(x float64) string {
	if x == float64(int64(x)) {
		return strconv.FormatInt(int64(x), 10)
	}
	return strconv.FormatFloat(x, 'f', 3, 64)
}

func (s *study) writeFiles(results []sim.Result) error {
	if err := s.saveCSV(results); err != nil {
		return err
	}
	for _, p := range s.Plots {
		if err := p.draw(s, results); err != nil {
			return err
		}
	}
	return nil
}

// saveCSV writes to the study's file, or to standard output.
func (s *study) saveCSV(results []sim.Result) error {
	switch s.CSV {
	case "":
		return nil
	case "-":
		return s.writeCSV(os.Stdout, results)
	}
	f, err := os.Create(s.CSV)
	if err != nil {
		return err
	}
	return errors.Join(s.writeCSV(f, results), f.Close())
}

func (s *study) writeCSV(w io.Writer, results []sim.Result) error {
	fields := []string{"hosts", "policy", "period", "load", "seed"}
	for _, a := range s.Sweep {
		if !slices.Contains(fields, a.Field) {
			fields = append(fields, a.Field)
		}
	}
	head := append([]string(nil), fields...)
	for _, col := range columns {
		head = append(head, strings.TrimPrefix(col.name, "*"))
	}
	rows := [][]string{head}
	for i := range results {
		var row []string
		for _, f := range fields {
			row = append(row, results[i].Scenario.Get(f))
		}
		for _, col := range columns {
			row = append(row, strconv.FormatFloat(col.of(&results[i]), 'g', -1, 64))
		}
		rows = append(rows, row)
	}
	return csv.NewWriter(w).WriteAll(rows)
}
