//go:build race

package resource

import (
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/pairwise"
)

// A tally is a meter with state and no lock.
type tally float64

func (n *tally) Measure(time.Time) (Use, error) {
	*n++
	runtime.Gosched() // measuring takes time
	return Use{Used: 1, Capacity: float64(*n)}, nil
}

func TestRegistryPairwise(t *testing.T) {
	r := NewRegistry()
	require.NoError(t, r.Add(Resource{Name: "a", Meter: new(tally)}))
	pairwise.Run(
		func() { _ = r.Add(Resource{Name: "b", Meter: new(tally)}) },
		func() { r.Remove("b") },
		func() { r.Sample(at(0)) },
		func() { r.Readings(at(0)) },
		func() { _ = r.SetService(Service{Name: "web", Demand: map[string]float64{"a": 1}}) },
		func() { r.RemoveService("web") },
		func() { r.Services() },
		func() { r.LoadFactor("web", at(0)) },
	)
}
