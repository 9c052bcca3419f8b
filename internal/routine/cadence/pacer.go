package cadence

import "time"

const (
	// minGap is the minimum time between the starts of two runs, so that one run handles events that come together.
	minGap = 10 * time.Millisecond
	// pacerCredit is how much pause a quiet time can save up. A run may be slow only because it was preempted, and
	// that is likeliest when the next run is urgent, as in a storm of connections.
	pacerCredit = 500 * time.Millisecond
)

// A Pacer limits recurring work to a tenth of the time on average, like a token bucket. The zero value is ready
// for use by one goroutine.
type Pacer struct {
	paidUntil time.Time // when the runs so far and their pauses are over
}

// Done records a run that began at a time and ends now, and returns when the next run may begin. A run costs a pause
// of nine times its length, but at most maxPause.
func (p *Pacer) Done(began time.Time, maxPause time.Duration) time.Time {
	took := time.Since(began)
	debt := max(p.paidUntil.Sub(began), -pacerCredit) + took + min(9*took, maxPause)
	debt = min(debt, took+maxPause) // the caller may have had to run early
	p.paidUntil = began.Add(debt)
	return began.Add(max(debt, minGap))
}
