package sim

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
)

// A Study is a set of scenarios that differ in some fields. A scenario file contains one.
type Study struct {
	// Title, Note and Targets are for people. Targets are the figures that the file's author expects, as in the
	// scenarios of v0.1.0.
	Title   string             `json:"title,omitempty"`
	Note    string             `json:"note,omitempty"`
	Targets map[string]float64 `json:"targets,omitempty"`
	// Scenario is what all runs have in common.
	Scenario Scenario `json:"scenario"`
	// Conns is how many connections each run has, instead of Scenario.Length.
	Conns float64 `json:"conns,omitempty"`
	// Sweep lists what differs: the runs combine every value of each field with every value
	// of the others.
	Sweep []Axis `json:"sweep,omitempty"`
}

// An Axis is a field of a scenario and its values, as for [Scenario.Set].
type Axis struct {
	Field  string   `json:"field"`
	Values []string `json:"values"`
}

// ReadStudy reads a scenario file into a Study, or into a struct that embeds one. Its
// errors name the file and the invalid field.
func ReadStudy(file string, into any) error {
	text, err := os.ReadFile(file)
	if err == nil {
		err = decodeStrict(text, into)
	}
	var given struct{ Scenario map[string]json.RawMessage }
	if err == nil {
		err = json.Unmarshal(text, &given)
	}
	for field, value := range given.Scenario {
		if err == nil {
			err = new(Scenario).Set(field, string(value)) // a zero would become a default
		}
	}
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	return nil
}

// Scenarios returns the runs, or an error if one is invalid.
func (s *Study) Scenarios() ([]Scenario, error) {
	list := []Scenario{s.Scenario}
	for _, a := range s.Sweep {
		var next []Scenario
		for _, sc := range list {
			for _, value := range a.Values {
				if err := sc.Set(a.Field, value); err != nil {
					return nil, err
				}
				next = append(next, sc)
			}
		}
		list = next
	}
	for i := range list {
		if s.Conns > 0 {
			list[i].Length = 1
			list[i].Length = s.Conns / list[i].Conns()
		}
		if err := list[i].Validate(); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// Set sets a field, by its name in JSON. A value that is not JSON is taken as text. A zero
// that would silently become a default is an error.
func (sc *Scenario) Set(field, value string) error {
	if err := sc.parse(field, value); err != nil {
		return fmt.Errorf("%s=%s: %w", field, value, err)
	}
	if has, def := sc.Get(field), sc.WithDefaults().Get(field); has == "0" && def != "0" {
		return fmt.Errorf("%s=%s: it cannot be zero; leave it out for the default, %s", field, value, def)
	}
	return nil
}

func (sc *Scenario) parse(field, value string) error {
	var last error
	for _, value := range []string{value, quote(value)} {
		if !json.Valid([]byte(value)) {
			continue
		}
		text := fmt.Sprintf("{%s: %s}", quote(field), value)
		if last = decodeStrict([]byte(text), sc); last == nil {
			return nil
		}
	}
	return last
}

// Get returns a field, by its name in JSON, as text.
func (sc Scenario) Get(field string) string {
	text, _ := json.Marshal(sc) // a scenario always can be
	var fields map[string]json.RawMessage
	_ = json.Unmarshal(text, &fields)
	value, ok := fields[field]
	if !ok {
		return "0"
	}
	if s, err := strconv.Unquote(string(value)); err == nil {
		return s
	}
	return string(value)
}

func quote(s string) string {
	b, _ := json.Marshal(s) // a string always can be
	return string(b)
}

func decodeStrict(text []byte, into any) error {
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	return d.Decode(into)
}
