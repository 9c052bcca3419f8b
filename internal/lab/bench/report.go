package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// A report is the result of a run. It is written as Markdown, and as JSON.
type report struct {
	Name        string        `json:"name"`
	Command     string        `json:"command"`
	Time        string        `json:"time"`
	Machine     machine       `json:"machine"`
	Notes       []string      `json:"notes,omitempty"`
	Tables      []*table      `json:"tables"`
	Comparisons []estimate    `json:"comparisons,omitempty"`
	Faults      []faultResult `json:"faults,omitempty"`
	// Failures are the measurements that failed.
	Failures []string `json:"failures,omitempty"`
}

func newReport(name string) *report {
	return &report{
		Name:    name,
		Command: "go run ./internal/lab/bench " + quoteArgs(os.Args[1:]),
		Time:    time.Now().UTC().Format(time.RFC3339),
		Machine: thisMachine(),
	}
}

// quoteArgs returns the arguments as one would type them.
func quoteArgs(args []string) string {
	args = slices.Clone(args)
	for i, a := range args {
		if strings.Contains(a, " ") {
			args[i] = "'" + a + "'"
		}
	}
	return strings.Join(args, " ")
}

// A table has samples for some pairs of a row and a column. It shows their medians.
type table struct {
	Title   string      `json:"title"`
	Rows    []string    `json:"rows"`
	Columns []string    `json:"columns"`
	Samples [][]samples `json:"samples"` // by row and column
}

type samples []float64

func newTable(title string, rows, columns []string) *table {
	t := &table{Title: title, Rows: rows, Columns: columns}
	for range rows {
		t.Samples = append(t.Samples, make([]samples, len(columns)))
	}
	return t
}

// addRow adds a row, with the samples of each column.
func (t *table) addRow(name string, columns ...samples) {
	t.Rows, t.Samples = append(t.Rows, name), append(t.Samples, columns)
}

// add adds a sample. It panics if there is no such row or column.
func (t *table) add(row, column string, value float64) {
	r, c := slices.Index(t.Rows, row), slices.Index(t.Columns, column)
	t.Samples[r][c] = append(t.Samples[r][c], value)
}

// samples returns the samples of a row and a column, or none if they do not exist.
func (t *table) samples(row, column string) samples {
	r, c := slices.Index(t.Rows, row), slices.Index(t.Columns, column)
	if r < 0 || c < 0 {
		return nil
	}
	return t.Samples[r][c]
}

// without returns a table that lacks some columns. It shares the samples.
func (t *table) without(unwanted func(column string) bool) *table {
	rest := newTable(t.Title, t.Rows, slices.DeleteFunc(slices.Clone(t.Columns), unwanted))
	for r, row := range rest.Rows {
		for c, column := range rest.Columns {
			rest.Samples[r][c] = t.samples(row, column)
		}
	}
	return rest
}

// median returns the median of the samples there, or NaN if there are none.
func (t *table) median(row, column string) float64 { return t.samples(row, column).median() }

// ratios returns the ratio of two columns in each round. If the machine is slower for a while, that affects
// both.
func (t *table) ratios(row, column, base string) samples {
	return t.samples(row, column).dividedBy(t.samples(row, base))
}

// dividedBy returns the ratios of corresponding samples, or none if one is missing.
func (s samples) dividedBy(base samples) (ratios samples) {
	if len(s) != len(base) {
		return nil
	}
	for i := range s {
		ratios = append(ratios, s[i]/base[i])
	}
	return ratios
}

// confidenceInterval returns a confidence interval of about 95 % for the median. It assumes nothing about the
// distribution, since the number of samples below the median is binomial (Conover, Practical
// Nonparametric Statistics, section 3.2). It needs at least six samples.
func (s samples) confidenceInterval() (low, high float64) {
	n := float64(len(s))
	rank := int(math.Round(n/2 - 0.98*math.Sqrt(n)))
	if rank < 1 {
		return math.NaN(), math.NaN()
	}
	sorted := slices.Sorted(slices.Values(s))
	return sorted[rank-1], sorted[len(s)-rank]
}

func (s samples) median() float64 {
	if len(s) == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(s))
	return (sorted[(len(s)-1)/2] + sorted[len(s)/2]) / 2
}

// An estimate is the median of many pairs' ratios.
type estimate struct {
	What    string  `json:"what"`
	Samples samples `json:"samples"`
}

// addEstimate adds an estimate, unless it has no samples.
func (r *report) addEstimate(what string, s samples) {
	if len(s) > 0 {
		r.Comparisons = append(r.Comparisons, estimate{what, s})
	}
}

// formatNumber formats a number with three significant digits.
func formatNumber(v float64) string {
	switch a := math.Abs(v); {
	case math.IsNaN(v):
		return "–"
	case v == 0:
		return "0"
	case a >= 100:
		return fmt.Sprintf("%.0f", v)
	case a >= 10:
		return fmt.Sprintf("%.1f", v)
	case a >= 0.1:
		return fmt.Sprintf("%.2f", v)
	}
	return fmt.Sprintf("%.2g", v)
}

// write writes the report as Markdown.
func (r *report) write(w io.Writer) error {
	var b bytes.Buffer
	fmt.Fprintf(&b, "`%s`, %s\n\n%v\n\n", r.Command, r.Time, &r.Machine)
	for _, n := range r.Notes {
		fmt.Fprintf(&b, "- %s\n", n)
	}
	if len(r.Notes) > 0 {
		b.WriteByte('\n')
	}
	for _, t := range r.Tables {
		t.write(&b)
	}
	if len(r.Comparisons) > 0 {
		writeEstimates(&b, r.Comparisons)
	}
	if len(r.Faults) > 0 {
		writeFaults(&b, r.Faults)
	}
	for _, f := range r.Failures {
		fmt.Fprintf(&b, "- Failed: %s\n", f)
	}
	_, err := w.Write(append(bytes.TrimRight(b.Bytes(), "\n"), '\n'))
	return err
}

func (t *table) write(b *bytes.Buffer) {
	lines := [][]string{append([]string{t.Title}, t.Columns...)}
	for i, row := range t.Rows {
		line := []string{row}
		for _, s := range t.Samples[i] {
			line = append(line, formatNumber(s.median()))
		}
		lines = append(lines, line)
	}
	writeTable(b, lines)
}

func writeEstimates(b *bytes.Buffer, estimates []estimate) {
	lines := [][]string{{"comparison", "median", "95 % confidence interval"}}
	for _, e := range estimates {
		interval := "all runs: " + formatNumber(slices.Min(e.Samples)) + " to " + formatNumber(slices.Max(e.Samples)) // if they are too few
		if low, high := e.Samples.confidenceInterval(); !math.IsNaN(low) {
			interval = formatNumber(low) + " to " + formatNumber(high)
		}
		lines = append(lines, []string{e.What, formatNumber(e.Samples.median()), interval})
	}
	writeTable(b, lines)
}

// writeTable writes a table, its columns aligned; the first line is the heading.
func writeTable(b *bytes.Buffer, lines [][]string) {
	widths := make([]int, len(lines[0]))
	for _, line := range lines {
		for i, field := range line {
			widths[i] = max(widths[i], utf8.RuneCountInString(field), 3)
		}
	}
	rule := make([]string, len(widths))
	for i, w := range widths {
		rule[i] = strings.Repeat("-", w)
		if i > 0 {
			rule[i] = rule[i][1:] + ":"
		}
	}
	for _, line := range slices.Insert(slices.Clone(lines), 1, rule) {
		fmt.Fprintf(b, "| %-*s |", widths[0], line[0])
		for i := 1; i < len(line); i++ {
			fmt.Fprintf(b, " %*s |", widths[i], line[i])
		}
		b.WriteByte('\n')
	}
	b.WriteByte('\n')
}

// save writes the report to standard output, and as JSON to a file if the options name one.
func (r *report) save(o *options) error {
	if err := r.write(os.Stdout); err != nil || o.json == "" {
		return err
	}
	b, err := json.MarshalIndent(r, "", "\t")
	if err != nil {
		return err
	}
	return os.WriteFile(o.json, append(b, '\n'), 0o644)
}
