package gossip

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// In a cluster without faults, no host has a reason to ping another. The control leaves out Member.Delay.
func TestRelayedReportsAreNotLate(t *testing.T) {
	for _, size := range []int{3, 5, 9, 16, 32, 64, 100} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			if size > 9 {
				skip.Long(t, "plays a large cluster")
			}
			synctest.Test(t, func(t *testing.T) {
				hosts := startHosts(t, newNetwork(), size, hostConfig{})
				waitUntilAllUp(t, hosts)
				synctest.Sleep(10 * time.Second)
				const seconds = 20
				late, lateWithoutDelay := countLate(hosts, seconds*time.Second)
				t.Logf("%d reports were late, and %d without the delay of %v", late, lateWithoutDelay, hosts[0].table.Members(time.Now())[1].Delay)
				// Relays are chosen at random, so no delay is enough for every report.
				require.Less(t, float64(late)/float64(size)/seconds, 0.02, "late reports for each host and second")
				if size >= 16 {
					require.Greater(t, lateWithoutDelay, 10*(late+1))
				}
			})
		})
	}
}

// countLate lets d pass, and counts how often a report becomes late at any host.
func countLate(hosts []*testHost, d time.Duration) (late, lateWithoutDelay int) {
	// The step does not divide the period or the interval of gossip. If it did, every look would come at the same
	// moment of a round, and could miss nearly all reports that are late for a short time.
	const step = 47 * time.Millisecond
	for range d / step {
		synctest.Sleep(step)
		for _, h := range hosts {
			for _, m := range h.table.Members(time.Now()) {
				hasJustPassed := func(limit time.Duration) bool { return limit < m.Age && m.Age <= limit+step }
				if hasJustPassed(reports.LateAfter(m.Period) + m.Delay) {
					late++
				}
				if hasJustPassed(reports.LateAfter(m.Period)) {
					lateWithoutDelay++
				}
			}
		}
	}
	return late, lateWithoutDelay
}
