// Package catalogue simulates hosts that each hold a part of many titles. Viewers dial any
// host and ask for one title. Hosts choose who serves with the policies of package lb, from
// reports that are as old as real ones. They copy titles by one of several strategies,
// including the plans of package lb/placement.
package catalogue

import (
	"fmt"
	"math"
	"slices"
	"strings"
)

// A Scenario describes hosts, titles and viewers. Times are in minutes.
type Scenario struct {
	// Strategy decides who holds what, and who serves: one of Strategies.
	Strategy string `json:"strategy"`
	// Seed seeds the random numbers. All strategies get the same viewers.
	Seed uint64 `json:"seed,omitempty"`

	// Hosts are the hosts.
	Hosts []Host `json:"hosts"`
	// Titles is the number of titles. Zipf says how unequal their demand is: the k-th has a
	// share in proportion to k^-Zipf.
	Titles int     `json:"titles"`
	Zipf   float64 `json:"zipf"`
	// Load is the number of viewers at the daily peak, as a share of all hosts' capacity.
	// At night there are a third as many.
	Load float64 `json:"load"`
	// Session is how long viewers stay, on average. Patience is how long they wait for a
	// title that is being copied.
	Session  float64 `json:"session"`
	Patience float64 `json:"patience"`
	// Copy is how long it takes to copy a title. A host copies one title at a time.
	Copy float64 `json:"copy"`
	// Drift is the share of titles whose rank changes each hour. Hits is how often a day a
	// random title becomes the most popular.
	Drift float64 `json:"drift"`
	Hits  float64 `json:"hits"`
	// Report is the time between two reports of a host, which contain the number of its
	// viewers. Notice is how long it takes others to learn what it holds.
	Report float64 `json:"report"`
	Notice float64 `json:"notice"`
	// Days is how many days to simulate. The first Warm days are not counted.
	Days float64 `json:"days"`
	Warm float64 `json:"warm"`
}

// Host describes Count hosts that each hold Room titles and serve Streams viewers at a
// time.
type Host struct {
	Count   int `json:"count"`
	Room    int `json:"room"`
	Streams int `json:"streams"`
}

// Validate returns an error that names the invalid field.
func (sc *Scenario) Validate() error {
	if !slices.Contains(Strategies(), sc.Strategy) {
		return fmt.Errorf("catalogue: strategy %q: there are %s", sc.Strategy, strings.Join(Strategies(), ", "))
	}
	for _, f := range []struct {
		name      string
		value, lo float64
	}{
		{"titles", float64(sc.Titles), 1}, {"zipf", sc.Zipf, 0}, {"load", sc.Load, 1e-3}, {"session", sc.Session, 1e-3},
		{"patience", sc.Patience, 0}, {"copy", sc.Copy, 1e-3}, {"drift", sc.Drift, 0}, {"hits", sc.Hits, 0},
		{"report", sc.Report, 1e-6}, {"notice", sc.Notice, 0}, {"days", sc.Days, 1e-3}, {"warm", sc.Warm, 0},
	} {
		if !(f.value >= f.lo && f.value < math.MaxInt32) {
			return fmt.Errorf("catalogue: %s is %g: give at least %g", f.name, f.value, f.lo)
		}
	}
	if sc.Warm >= sc.Days {
		return fmt.Errorf("catalogue: warm is %g: give less than days, %g", sc.Warm, sc.Days)
	}
	for i, h := range sc.Hosts {
		if h.Count < 1 || h.Room < 1 || h.Streams < 1 {
			return fmt.Errorf("catalogue: hosts[%d]: count, room and streams must be at least 1", i)
		}
	}
	if len(sc.Hosts) == 0 {
		return fmt.Errorf("catalogue: hosts is empty: give some")
	}
	return nil
}

// A Result is the outcome of a scenario.
type Result struct {
	// Viewers is the number of viewers, Lost the number of those that were not served.
	Viewers int `json:"viewers"`
	Lost    int `json:"lost"`
	// Copies is the number of copies made in an hour.
	Copies float64 `json:"copies_per_hour"`
	// MeanWait is the mean wait of all served viewers, in seconds.
	MeanWait float64 `json:"mean_wait_seconds"`
}

// LostShare returns the share of the viewers who were not served.
func (r *Result) LostShare() float64 { return float64(r.Lost) / float64(max(r.Viewers, 1)) }
