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
	require.Equal(t, []string{"1000", "10000", "100000", "1000000"}, labels(256, 1<<20))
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

func TestWrap(t *testing.T) {
	require.Equal(t, []string{"one two", "three", "x", "unbreakable"}, wrap([]string{"one two three", "x unbreakable"}, 7))
}
