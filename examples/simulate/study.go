package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/catalogue"
)

// A study is the content of a scenario file.
type study struct {
	sim.Study
	// CSV is a file for the results.
	CSV   string   `json:"csv,omitempty"`
	Plots []figure `json:"plots,omitempty"`
	// Catalogue, if given, is simulated instead of everything else.
	Catalogue *catalogue.Study `json:"catalogue,omitempty"`
}

// firstStudy is what the program shows without arguments.
func firstStudy() study {
	return study{Study: sim.Study{
		Title:    "Ten hosts at 90 % of their capacity, which clients dial evenly. The policy stay redirects nothing. See -help for more.",
		Scenario: sim.Scenario{Hosts: 10, Load: 0.9, Period: 1},
		Sweep:    []sim.Axis{{Field: "policy", Values: []string{"stay", "rr", "power-of-d", "least-connections"}}},
	}}
}

// An assignment sets a field of the scenario, by its name in JSON.
type assignment struct{ field, value string }

func parseAxis(text string) (sim.Axis, error) {
	field, values, ok := strings.Cut(text, "=")
	a := sim.Axis{Field: field, Values: strings.Fields(values)}
	if !ok || len(a.Values) == 0 {
		return a, fmt.Errorf("-sweep %q: use FIELD=VALUE VALUE ...", text)
	}
	return a, nil
}

// override returns the study with the settings from the command line.
func (s study) override(o study) *study {
	if o.Conns > 0 {
		s.Conns = o.Conns
	}
	if o.CSV != "" {
		s.CSV = o.CSV
	}
	if len(o.Plots) > 0 {
		s.Plots = o.Plots
	}
	s.Sweep = slices.Clone(s.Sweep)
	for _, a := range o.Sweep {
		if i := slices.IndexFunc(s.Sweep, func(b sim.Axis) bool { return a.Field == b.Field }); i >= 0 {
			s.Sweep[i] = a
		} else {
			s.Sweep = append(s.Sweep, a)
		}
	}
	return &s
}
