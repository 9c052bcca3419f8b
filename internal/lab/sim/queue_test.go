package sim

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestQueue adds and removes random events, and compares with a sorted list.
func TestQueue(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	var q queue[time.Duration]
	var list []time.Duration
	for range 20_000 {
		if len(list) == 0 || r.IntN(5) < 3 {
			at := time.Duration(r.IntN(1000))
			q.push(event{at: at, arg: int32(at)})
			i, _ := slices.BinarySearch(list, at)
			list = slices.Insert(list, i, at)
			continue
		}
		e := q.pop()
		require.Equal(t, list[0], e.at)
		require.EqualValues(t, e.at, e.arg)
		list = list[1:]
	}
}

func TestHistogram(t *testing.T) {
	r := rand.New(rand.NewPCG(5, 6))
	var h histogram
	var list []float64
	for range 100_000 {
		x := r.ExpFloat64() * r.ExpFloat64()
		h.add(x)
		list = append(list, x)
	}
	slices.Sort(list)
	for _, q := range []float64{0.01, 0.5, 0.9, 0.99, 0.999} {
		require.InEpsilon(t, list[int(q*float64(len(list)))], h.quantile(q), 0.004, "quantile")
	}
	require.Zero(t, new(histogram).quantile(0.5))
}
