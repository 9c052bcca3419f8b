package price

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const ms = time.Millisecond

func TestPrices(t *testing.T) {
	const page, download = false, true
	for name, tt := range map[string]struct {
		path        Path
		pricesRelay bool
		want        time.Duration
	}{
		"downloads on a LAN":           {Path{}, download, 0},
		"a router that starts slowly":  {Path{RoundTrip: 50 * ms}, page, 0},
		"pages in a cloud":             {Path{RoundTrip: 2 * ms, RepliesReturn: true}, page, 0},
		"downloads in a cloud":         {Path{RoundTrip: 2 * ms, RepliesReturn: true}, download, 15 * ms},
		"another site":                 {Path{RoundTrip: 30 * ms, IsFar: true, RepliesReturn: true}, page, 90 * ms},
		"one that may reply by itself": {Path{RoundTrip: 30 * ms, IsFar: true}, page, 45 * ms},
	} {
		require.Equal(t, tt.want, tt.path.Price(tt.pricesRelay), name)
	}
}

// A burst of clients must not look like a queue, and a quiet half second must not make a host with bursts look unused.
func TestRateRisesAtOnceAndFallsSlowly(t *testing.T) {
	var m Meter
	m.Read(0, 0)
	rate, _ := m.Read(1000, 500*ms)
	require.EqualValues(t, 2000, rate)
	rate, _ = m.Read(1000, time.Second)
	require.Greater(t, rate, 500.0)
}

// Ten clients a second often leave half a second empty.
func TestRateOutlastsALullByChance(t *testing.T) {
	var m Meter
	for i := range 20 {
		m.Read(uint64(5*i), time.Duration(i)*500*ms)
	}
	rate, _ := m.Read(5*19, 20*500*ms)
	require.Greater(t, rate, 7.0)
}

func TestMeterFollowsItsClients(t *testing.T) {
	var m Meter
	var rate float64
	var meanWait time.Duration
	now := time.Hour
	served := uint64(1_000_000) // by an earlier process
	var ends []time.Duration
	// serve lets a client come in each gap for some time, and wait.
	serve := func(gap, wait, span time.Duration) {
		for end := now + span; now < end; {
			if gap > 0 && now%gap == 0 {
				served++
				ends = append(ends, now+wait)
			}
			for len(ends) > 0 && ends[0] <= now {
				ends = ends[1:]
			}
			m.Sample(len(ends), now)
			now += ms
			if now%(500*ms) == 0 {
				rate, meanWait = m.Read(served, now)
			}
		}
	}

	serve(100*ms, 30*ms, 2*time.Second)
	require.InEpsilon(t, 10, rate, 0.05)
	require.InEpsilon(t, 30*ms, meanWait, 0.05)

	serve(5*ms, 30*ms, 500*ms)
	require.InEpsilon(t, 200, rate, 0.05, "a crowd shows at once")
	require.InEpsilon(t, 30*ms, meanWait, 0.05, "and is no queue")

	serve(20*ms, 600*ms, 12*time.Second)
	require.InEpsilon(t, 600*ms, meanWait, 0.05)

	serve(0, 0, 20*time.Second)
	require.Less(t, meanWait, 10*ms, "an idle host is tried again")

	ends = append(ends, now+time.Hour)
	serve(0, 0, 20*time.Second)
	require.Less(t, meanWait, 10*ms, "and so is one with only an old client")
}

func TestHistoryTellsPeriodsApart(t *testing.T) {
	var h History
	var total Waits
	serve := func(meanWait float64, length time.Duration) {
		for range length / time.Second {
			total.Seconds++
			total.Conns += 10
			total.Waited += 10 * meanWait
			h.Add(total)
		}
	}
	require.Zero(t, h.Last(time.Minute).Mean())

	serve(9, time.Hour)
	serve(1, 5*time.Minute)
	serve(0.2, 5*time.Minute)
	require.InDelta(t, 0.2, h.Last(time.Minute).Mean(), 0.01)
	require.InDelta(t, 0.6, h.Last(time.Hour).Mean(), 0.01, "only the last ten minutes are kept")
}
