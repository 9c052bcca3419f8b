package price

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSaturation(t *testing.T) {
	type second struct {
		clients        uint64
		used, capacity float64
	}
	rush := second{5000, 2, 2}
	for name, tt := range map[string]struct {
		seconds []second
		want    string // "$" for each second in which the host is saturated
	}{
		"it ends with its evidence":       {[]second{rush, {0, 2, 2}, rush, {5000, 1, 2}}, "$.$."},
		"processors near the limit":       {[]second{{5000, 1.7, 2}, rush, {5000, 1.7, 2}}, ".$$"},
		"a rate near the limit":           {[]second{{500, 2, 2}, {700, 2, 2}, {500, 2, 2}}, ".$$"},
		"costly requests fill many cores": {[]second{{5000, 64, 64}}, "."},
		"the use is unknown":              {[]second{rush, {5000, 0, 0}}, "$."},
	} {
		var s Saturation
		now := time.Now()
		dialled := uint64(1_000_000)
		require.False(t, s.Read(dialled, now, nil), "an earlier router's clients are no rush, and nothing is measured")
		got := ""
		for _, second := range tt.seconds {
			now = now.Add(time.Second)
			dialled += second.clients
			if s.Read(dialled, now, func() (float64, float64) { return second.used, second.capacity }) {
				got += "$"
			} else {
				got += "."
			}
		}
		require.Equal(t, tt.want, got, name)
	}
}
