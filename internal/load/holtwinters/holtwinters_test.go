package holtwinters

import (
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOneStep(t *testing.T) {
	s, st := Smoothing{Level: 0.5, Day: 0.25, Week: 0.125, Error: 0.5}, newState([]float64{8, math.NaN(), 12}, 2)
	st.update(s, 0, 18) // 8 above the mean
	require.Equal(t, 14.+4, st.predict(s, 1, 0))
	require.Equal(t, 14.+2+2, st.predict(s, 1, 1))
	st.update(s, 1, math.NaN())
	require.Equal(t, 14.+2+1+2, st.predict(s, 14, 0))
}

// Errors count for the last two weeks, once, where there are values.
func TestErrors(t *testing.T) {
	values := slices.Repeat([]float64{1, math.NaN(), 3}, 20)
	require.Equal(t, 14*2., Smoothing{}.sumErrors(values, 3))
	require.InDeltaSlice(t, []float64{1, 2, 3}, Learn(values, 3).Forecast(values, 3, 3), 0.05)
}

func TestLastErrorDoesNotCarryOverToTheFirstValue(t *testing.T) {
	require.Equal(t, 1.+1+2, Smoothing{Error: 1}.sumErrors([]float64{1, 1, 4}, 3))
	// The level goes from 2 to 1.5 and 2.75, and in the second pass to 1.875 and 3.3125.
	require.Equal(t, []float64{3.3125 + (3 - 1.875)}, Smoothing{Level: 0.5, Error: 1}.Forecast([]float64{1, 3}, 1, 1))
}
