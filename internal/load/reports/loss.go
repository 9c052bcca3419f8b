package reports

// A LossDetector uses a cumulative sum (Page, "Continuous Inspection Schemes", 1954). Each lost packet raises a score, and
// each one that arrives lowers it by 1. A path becomes lossy at lossyScore, and sound again at 0.
const (
	// lossPenalty is what a lost packet adds. So the score grows if more than one packet in 12 is lost. It is the ratio of the
	// log-likelihoods that tells a loss of 15 % from one of 3 %.
	lossPenalty = 11
	// lossyScore takes about 25 packets at a loss of 30 %, and 70 at 15 %.
	lossyScore = 60
	// maxLossRun is how many losses in a row count, so that one burst makes no verdict.
	maxLossRun = 2
	// From minOutage losses in a row on, none counts. The path was broken, which says nothing about it while it works.
	minOutage = 7
)

// A LossDetector decides from a series of packets, such as reports or probes, whether their path loses many of them. The
// zero value takes the path for sound.
type LossDetector struct {
	score   int
	isLossy bool
}

// Add records that a packet has arrived, and how many were lost just before it. So silence alone changes nothing.
func (d *LossDetector) Add(lostBefore uint64) {
	if lostBefore >= minOutage {
		return
	}
	d.score += int(min(lostBefore, maxLossRun))*lossPenalty - 1
	switch {
	case d.score >= lossyScore:
		*d = LossDetector{score: lossyScore, isLossy: true}
	case d.score <= 0:
		*d = LossDetector{}
	}
}

// IsLossy returns the verdict.
func (d *LossDetector) IsLossy() bool { return d.isLossy }

// IsCertain reports whether the latest packets leave no doubt about the verdict.
func (d *LossDetector) IsCertain() bool { return d.score == 0 || d.score == lossyScore }
