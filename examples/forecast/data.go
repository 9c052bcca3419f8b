package main

import (
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"
)

// An observation is a line of the file.
type observation struct {
	at    time.Time
	value float64
}

var layouts = []string{
	time.RFC3339, "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateTime, "2006-01-02 15:04", time.DateOnly,
}

// readObservations returns the observations of a CSV file in chronological order.
func readObservations(r io.Reader) (seen []observation, err error) {
	records := csv.NewReader(r)
	for line := 1; ; line++ {
		fields, err := records.Read()
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		o, err := parseObservation(fields)
		if err != nil && line > 1 { // the first may be a header
			return nil, fmt.Errorf("line %d: %w", line, err)
		} else if err == nil {
			seen = append(seen, o)
		}
	}
	slices.SortStableFunc(seen, func(a, b observation) int { return a.at.Compare(b.at) })
	return seen, nil
}

func parseObservation(fields []string) (o observation, err error) {
	if len(fields) < 2 {
		return o, errors.New("a time and a value are needed, with a comma between them")
	}
	for _, layout := range layouts {
		if o.at, err = time.Parse(layout, fields[0]); err == nil {
			o.value, err = strconv.ParseFloat(fields[1], 64)
			if err == nil && !(o.value >= 0) { // NaN too
				err = fmt.Errorf("value %v: a load is a number from 0", o.value)
			}
			return o, err
		}
	}
	return o, fmt.Errorf("time %q: write it as %s", fields[0], layouts[2])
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
