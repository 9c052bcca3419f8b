package resource

import (
	"fmt"
	"math"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func TestModelsOutliveAnInfiniteSample(t *testing.T) {
	for _, m := range []Model{new(EWMA), new(AR1)} {
		now := time.Now()
		for _, x := range []float64{0.5, math.Inf(1), math.NaN(), 0.5, 0.5} {
			now = now.Add(time.Second)
			m.Observe(x, now)
		}
		mean, _ := m.Forecast(now)
		require.InDelta(t, 0.5, mean, 1e-9)
	}
}

// A plainMean is a program's model, which trusts its samples.
type plainMean struct{ sum, samples float64 }

func (m *plainMean) Observe(x float64, _ time.Time) {
	m.sum += x
	m.samples++
}

func (m *plainMean) Forecast(time.Time) (mean, deviation float64) { return m.sum / m.samples, 0 }

// A program's measurement divides by zero, once. A minute later, ResourceLoad must give the host clients again.
func TestOneOddSampleDoesNotLast(t *testing.T) {
	type setter func(used float64, now time.Time)
	byMeter := func(t *testing.T, table *reports.Table, name string, model Model) setter {
		var r Registry
		meter := new(gauge)
		require.NoError(t, r.Add(Resource{Name: name, Meter: meter, Model: model}))
		return func(used float64, now time.Time) {
			meter.Use = Use{Used: used, Capacity: 1}
			r.Sample(now)
			require.NoError(t, r.publish(reports.NewHolder(table), now))
		}
	}
	for name, newSetter := range map[string]func(*testing.T, *reports.Table) setter{
		"SetResources": func(_ *testing.T, table *reports.Table) setter {
			return func(used float64, _ time.Time) { table.SetResources(lb.Resources{CPU: float32(used)}) }
		},
		"SetNamedResources": func(t *testing.T, table *reports.Table) setter {
			return func(used float64, now time.Time) {
				require.NoError(t, table.SetNamedResources([]lb.NamedResource{{Name: "queue", Used: float32(used)}}, now))
			}
		},
		"a meter":                  func(t *testing.T, table *reports.Table) setter { return byMeter(t, table, CPU, nil) },
		"a meter by name":          func(t *testing.T, table *reports.Table) setter { return byMeter(t, table, "queue", nil) },
		"a model of the program's": func(t *testing.T, table *reports.Table) setter { return byMeter(t, table, CPU, new(plainMean)) },
	} {
		for _, odd := range []float64{1, math.NaN(), math.Inf(1), math.Inf(-1)} { // 1 is the control
			t.Run(fmt.Sprint(name, " ", odd), func(t *testing.T) {
				table := reports.NewTable(reports.TableConfig{})
				require.NoError(t, table.SetSelf(reports.Self{ID: "h1", Services: []reports.LocalService{{Name: "web"}}}))
				set := newSetter(t, table)
				policy := policies.ResourceLoad{Demand: lb.Resources{CPU: 0.01}, NamedDemand: map[string]float32{"queue": 0.01}, WhenFull: lb.Refuse}
				memory := new(sync.Map)
				var choice lb.Choice
				for second := range 70 {
					used := 0.1
					if second == 10 {
						used = odd
					}
					taken := time.Duration(second) * time.Second
					now := at(0).Add(taken)
					set(used, now)
					s := table.Snapshot("web", now)
					s.Taken = taken
					s.Memory = memory
					choice = policy.Build(s).Pick(lb.Flow{}, taken)
				}
				require.Equal(t, lb.Serve, choice.Action)
			})
		}
	}
}

func TestForecastThatIsNoNumberIsUnknown(t *testing.T) {
	var r Registry
	model := new(plainMean)
	require.NoError(t, r.Add(Resource{Name: CPU, Meter: &gauge{Use: Use{0.5, 1}}, Model: model}))
	r.Sample(at(0))
	demands := map[string]float64{CPU: 0.1}
	_, isKnown := r.LoadFactor(demands, at(0))
	require.True(t, isKnown)

	model.sum = math.NaN()
	_, isKnown = r.LoadFactor(demands, at(0))
	require.False(t, isKnown)
	require.ErrorContains(t, r.Readings(at(0))[0].Err, `"cpu": the model`)
}
