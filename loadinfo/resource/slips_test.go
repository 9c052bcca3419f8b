package resource

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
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
