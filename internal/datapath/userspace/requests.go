package userspace

import (
	"time"

	"github.com/carom-dpr/carom/internal/flow"
)

// quietTime is how long a client that receives a response may be silent. It is more than most round trips.
const quietTime = 100 * time.Millisecond

// maxSharedWait is how much of the brief wait the requests may use up. Quick ones stay below it, although it takes two looks
// to see that they have ended.
const maxSharedWait = 3 * quietTime

// awaitRequests waits until no request is under way, or until the new clients that wait meanwhile are about to repeat their
// SYNs. It reports whether enough of their wait is left for a quick restart. countUnderWay is that of dpr.Control.
func awaitRequests(countUnderWay func(now time.Time) int) (leavesTime bool) {
	began := time.Now()
	for countUnderWay(time.Now()) > 0 && time.Since(began) <= flow.BriefWait-quietTime {
		time.Sleep(quietTime)
	}
	return time.Since(began) < maxSharedWait
}
