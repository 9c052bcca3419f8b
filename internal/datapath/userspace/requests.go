package userspace

import (
	"time"

	"github.com/carom-dpr/carom/internal/flow"
)

// quietTime is how long a client that receives a response may be silent. It is more than most round trips.
const quietTime = 100 * time.Millisecond

// awaitRequests waits until no request is under way, and reports whether that came about before the new clients that
// wait meanwhile repeat their SYNs. countUnderWay is that of dpr.Control.
func awaitRequests(countUnderWay func(now time.Time) int) (haveFinished bool) {
	lastSleep := time.Now().Add(flow.BriefWait - quietTime)
	for countUnderWay(time.Now()) > 0 {
		if time.Now().After(lastSleep) {
			return false
		}
		time.Sleep(quietTime)
	}
	return true
}
