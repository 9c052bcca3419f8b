package chart

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLogTicks(t *testing.T) {
	labels := func(low, high float64) (list []string) {
		for _, tick := range (logTicks{}).Ticks(low, high) {
			list = append(list, tick.Label)
		}
		return list
	}
	require.Equal(t, []string{"0.5", "1", "2", "5", "10", "20"}, labels(0.3, 20))
	require.Equal(t, []string{"1000", "1e+04", "1e+05", "1e+06"}, labels(256, 1<<20))
}

func TestRoundTicks(t *testing.T) {
	labels := func(low, high float64) (list []string) {
		for _, tick := range (roundTicks{}).Ticks(low, high) {
			list = append(list, tick.Label)
		}
		return list
	}
	require.Equal(t, []string{"50", "100", "150"}, labels(0.5, 170))
	require.Equal(t, []string{"0", "0.1", "0.2", "0.3", "0.4"}, labels(0, 0.45))
}
