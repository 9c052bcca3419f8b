package main

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// An observation is a line of the file.
type observation struct {
	at    time.Time
	value float64
	line  int
}

var layouts = []string{
	time.RFC3339, "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateTime, "2006-01-02 15:04", time.DateOnly,
}

const (
	// maxFileLen limits the file, in bytes. It has room for years of one value a minute.
	maxFileLen = 64 << 20
	// maxValue is above any load, and far below the numbers whose squares overflow.
	maxValue = 1e18
	// maxGap is the longest time between two observations. A longer one is a mistyped year.
	maxGap = 300 * day
)

// readFile returns the text of a file, which may be a pipe.
func readFile(name string) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(f, maxFileLen+1))
	if len(text) > maxFileLen {
		return nil, fmt.Errorf("%s is longer than %d MiB: give fewer observations", name, maxFileLen>>20)
	}
	return text, err
}

// readObservations returns the observations of a CSV file in chronological order. Its errors name the line.
func readObservations(text []byte) (seen []observation, err error) {
	records := csv.NewReader(bytes.NewReader(bytes.TrimPrefix(text, []byte("\ufeff")))) // a spreadsheet's byte order mark
	records.FieldsPerRecord = -1                                                        // parseObservation has the better error
	records.TrimLeadingSpace = true
	for isFirst := true; ; {
		fields, err := records.Read()
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		for i := range fields {
			fields[i] = strings.TrimSpace(fields[i])
		}
		if strings.Join(fields, "") == "" {
			continue
		}
		o, err := parseObservation(fields)
		o.line, _ = records.FieldPos(0)
		if err == nil {
			seen = append(seen, o)
		} else if !isFirst || !isHeader(fields) {
			return nil, fmt.Errorf("line %d: %w", o.line, err)
		}
		isFirst = false
	}
	slices.SortStableFunc(seen, func(a, b observation) int { return a.at.Compare(b.at) })
	return seen, checkGaps(seen)
}

// isHeader tells the names of the columns from an observation with a mistake.
func isHeader(fields []string) bool {
	if len(fields) != 2 || !utf8.ValidString(fields[0]) || strings.ContainsFunc(fields[0], unicode.IsDigit) {
		return false
	}
	_, err := strconv.ParseFloat(fields[1], 64)
	return err != nil
}

func parseObservation(fields []string) (o observation, err error) {
	switch {
	case !utf8.ValidString(fields[0]):
		return o, errors.New("this is not UTF-8: save the file as CSV in UTF-8")
	case len(fields) < 2:
		return o, errors.New("there is no comma: give a time and a value, as in 2026-03-01T18:00,2200.5")
	case len(fields) > 2:
		return o, fmt.Errorf("there are %d columns: give only a time and a value, and write the value without a comma, as 2200.5", len(fields))
	}
	for _, layout := range layouts {
		if o.at, err = time.Parse(layout, fields[0]); err == nil {
			break
		}
	}
	if err != nil {
		return o, fmt.Errorf("time %.40q: write it as %s", fields[0], layouts[2])
	}
	o.value, err = strconv.ParseFloat(fields[1], 64)
	if err != nil {
		return o, fmt.Errorf("value %.40q: write a plain number, such as 2200.5, or leave the line out", fields[1])
	}
	if !(0 <= o.value && o.value <= maxValue) { // NaN too
		return o, fmt.Errorf("value %v: a load is a number from 0 to %v", o.value, maxValue)
	}
	return o, nil
}

func checkGaps(seen []observation) error {
	for i := 1; i < len(seen); i++ {
		before := seen[i-1]
		after := seen[i]
		if after.at.Sub(before.at) > maxGap {
			return fmt.Errorf("line %d and line %d: nothing was observed from %s to %s: correct the year, or leave the older lines out",
				before.line, after.line, before.at.Format(time.DateOnly), after.at.Format(time.DateOnly))
		}
	}
	return nil
}

// stepOf returns an hour, or the usual interval between observations if that is longer.
func stepOf(seen []observation) (time.Duration, error) {
	var gaps []time.Duration
	for i := range seen[1:] {
		gaps = append(gaps, seen[i+1].at.Sub(seen[i].at))
	}
	slices.Sort(gaps)
	for _, hours := range []time.Duration{1, 2, 3, 4, 6, 8, 12, 24} {
		if step := hours * time.Hour; gaps[len(gaps)/2] <= step {
			return step, nil
		}
	}
	return 0, fmt.Errorf("observations are %v apart: there must be at least one a day", gaps[len(gaps)/2])
}
