// Package loss decides from a series of packets whether their path loses many of them.
package loss

// The method is a cumulative sum (Page, "Continuous Inspection Schemes", 1954). Each lost packet raises a score, and each
// one that arrives lowers it by 1. A path becomes lossy when the score reaches its limit, and sound again at 0.
const (
	// penalty is what a lost packet adds. So the score grows if more than one packet in 12 is lost. It is the ratio of the
	// log-likelihoods that tells a loss of 15 % from one of 3 %.
	penalty = 11
	// limit takes about 25 packets at a loss of 30 %, and 70 at 15 %.
	limit = 60
	// maxRun is how many losses in a row count, so that one burst makes no verdict.
	maxRun = 2
	// From minOutage losses in a row on, none counts. The path was broken, which says nothing about it while it works.
	minOutage = 7
)

// A Detector judges one path. The zero value takes it for sound.
type Detector struct {
	score   int
	isLossy bool
}

// Add records that a packet has arrived, and how many were lost just before it. So silence alone changes nothing.
func (d *Detector) Add(lostBefore uint64) {
	if lostBefore >= minOutage {
		return
	}
	d.score += int(min(lostBefore, maxRun))*penalty - 1
	switch {
	case d.score >= limit:
		*d = Detector{score: limit, isLossy: true}
	case d.score <= 0:
		*d = Detector{}
	}
}

// IsLossy returns the verdict.
func (d *Detector) IsLossy() bool { return d.isLossy }

// IsCertain reports whether the latest packets leave no doubt about the verdict.
func (d *Detector) IsCertain() bool { return d.score == 0 || d.score == limit }
