package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

const withoutPrices = "least-connections:price=ignore"

// briefRequests returns three hosts at a load of 0.9, whose slots each take a time for a request. It lasts for four seconds.
func briefRequests(work time.Duration, slots int, entry string) Scenario {
	return Scenario{
		Hosts: 3, Slots: slots, Speeds: []float64{float64(RealLifetime) / float64(work)}, Entry: entry,
		Period: 5, Least: 0.5, Rebuild: 0.5, Hop: 0.002, Warm: 10, Length: 40,
	}
}

// requireTailAsWithoutPrices returns the results with and without prices.
func requireTailAsWithoutPrices(t *testing.T, sc Scenario) (priced, free Result) {
	priced = run(t, sc)
	sc.Policy = withoutPrices
	free = run(t, sc)
	t.Logf("99th percentile %.1f ms, and %.1f ms without prices; redirected %.2f and %.2f", 100*priced.P99, 100*free.P99, priced.Share, free.Share)
	require.LessOrEqual(t, priced.P99-free.P99, float64(5*time.Millisecond)/float64(RealLifetime))
	require.Greater(t, free.Share, 0.1, "the control")
	return priced, free
}

// Each host gets from 675 to 4,950 requests in a second.
func TestPriceOnALANKeepsTheTailShort(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	sizes := []struct {
		work  time.Duration
		slots int
	}{{ms, 2}, {5 * ms, 6}, {20 * ms, 24}, {4 * ms, 3}, {2500 * time.Microsecond, 2}, {1300 * time.Microsecond, 1}, {ms, 5}, {2 * ms, 3}, {4 * ms, 22}, {10 * ms, 12}, {20 * ms, 110}}
	for _, size := range sizes[:skip.Size(3, len(sizes))] {
		for _, entry := range []string{"uniform", "zipf:s=0.4", "one"} {
			t.Run(fmt.Sprint(size.work, " ", size.slots, " ", entry), func(t *testing.T) {
				priced, free := requireTailAsWithoutPrices(t, briefRequests(size.work, size.slots, entry))
				if entry == "uniform" && size.work == ms {
					require.Less(t, priced.Share, free.Share/4)
				}
			})
		}
	}
}

// Both hosts are dialled by enough clients for the price, but only the first is saturated.
func TestSaturatedHostRedirectsToAnIdlePeer(t *testing.T) {
	t.Parallel()
	sc := briefRequests(time.Millisecond, 2, "zipf:s=1.5")
	sc.Hosts = 2
	sc.Load = 0.7 // 2,070 clients a second dial the first, which can serve 2,000
	priced, free := requireTailAsWithoutPrices(t, sc)
	require.InEpsilon(t, free.Share, priced.Share, 0.05)
}

func TestPriceOnALANRelievesAHostThatBecomesSlow(t *testing.T) {
	t.Parallel()
	sc := briefRequests(time.Millisecond, 4, "uniform")
	sc.Load = 0.4
	sc.Events = []Event{{At: 20, What: "speed", Speed: sc.Speeds[0] / 4}}
	sc.Length = 60
	requireTailAsWithoutPrices(t, sc)
}
