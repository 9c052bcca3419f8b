package reports

import "time"

// DeadPeriods is how many report periods of silence make a host dead, which ends its connections. That is
// 27 s by default, so that clients have their resets within 30 s.
const DeadPeriods = 54

// rejoinTime is how long a host that has left may take to return with its connections. A program without a node must
// leave and join again to change its keys or services.
const rejoinTime = 3 * time.Second

// A change is large if a count has moved by at least this many connections and by this
// share. Smaller changes wait for the next regular report.
const (
	largeCount = 8
	largeShare = 4 // a quarter
)

// IsLargeCountChange reports whether a number of connections has changed so much since the last
// report that peers are told before the next regular one.
func IsLargeCountChange(is, was uint32) bool {
	return max(is, was)-min(is, was) >= largeChangeFrom(was)
}

// isHalfLargeCountChange reports whether two such changes would make a large one.
func isHalfLargeCountChange(is, was uint32) bool {
	return max(is, was)-min(is, was) >= largeChangeFrom(was)/2
}

func largeChangeFrom(was uint32) uint32 { return max(largeCount, was/largeShare) }

// LateAfter returns the time after which a host's next report is late, if the host sends
// one each period: it was lost, or never sent. If reports are relayed, add [Member.Delay].
func LateAfter(period time.Duration) time.Duration { return period * 3 / 2 }
