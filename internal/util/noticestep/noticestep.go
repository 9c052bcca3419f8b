// Package noticestep says how exact the counts in load notices are. Their senders and the policies must agree on that.
package noticestep

import "math"

// At returns by how much a count must change before its host pushes it: half of its square root, but at
// least 1, and from a count of four on at least 2. Counts fluctuate by about their square root, and at a busy host
// most changes of one are undone by the next. A fresh count is wrong by less than this.
func At(conns int64) int64 {
	return max(int64(math.Sqrt(float64(max(conns, 0))))/2, min(conns/2, 2), 1)
}
