package cadence

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPacerForgivesOneSlowRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p Pacer
		run := func() (pause time.Duration) {
			began := time.Now()
			time.Sleep(20 * time.Millisecond)
			return time.Until(p.Done(began, time.Second))
		}
		require.LessOrEqual(t, run(), time.Duration(0))

		began := time.Now()
		for range 500 {
			time.Sleep(run())
		}
		require.InDelta(t, 100, time.Since(began).Seconds(), 1, "10 s of work take a tenth of the time")

		for range 500 {
			require.LessOrEqual(t, run(), time.Second, "runs that cannot wait pile up no debt")
		}
		time.Sleep(2 * time.Second)
		require.LessOrEqual(t, run(), time.Duration(0), "after a quiet time")
	})
}
