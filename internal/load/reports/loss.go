package reports

// A LossDetector uses a cumulative sum, or CUSUM (Page, "Continuous Inspection Schemes", 1954). Each lost packet raises
// a score by lossPenalty, and each packet that arrives lowers it by 1. A path counts as lossy once the score reaches
// lossyScore, and until the score is back at 0.
//
// Probes find a path lossy within about 10 s at a loss of 30 %, and within a minute at 15 %.
//
// Limit: a loss that hits only large packets may go unnoticed.
const (
	// lossPenalty is what a lost packet adds to the score. So the score grows if more than one packet in 12 is lost.
	// The value comes from testing a loss of 15 % against one of 3 %: by the log-likelihood ratios, a lost packet is
	// roughly that many times as much evidence for 15 % as an arrived packet is for 3 %.
	lossPenalty = 11
	// lossyScore is the score at which a path counts as lossy. Reaching it from 0 takes about 25 packets at a loss of
	// 30 %, and 70 at 15 %.
	lossyScore = 60
	// maxLossRun is how many losses in a row are added to the score at most, so that one burst cannot make a path
	// lossy.
	maxLossRun = 2
	// A run of minOutage or more losses adds nothing to the score. The path was broken then, which says nothing about
	// how many packets it loses while it works.
	minOutage = 7
)

// A LossDetector decides from a series of packets, such as reports or probes, whether their path loses many of them.
// The zero value says that the path is not lossy.
type LossDetector struct {
	score   int
	isLossy bool
}

// Add records that a packet has arrived, and how many were lost just before it. Losses count only when a later packet
// arrives, so silence alone never makes a path lossy.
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

// IsLossy reports whether the path currently counts as lossy.
func (d *LossDetector) IsLossy() bool { return d.isLossy }

// IsCertain reports whether the score is at one of its two limits. No recent packet then speaks against the result of
// IsLossy, so a measurement may end.
func (d *LossDetector) IsCertain() bool { return d.score == 0 || d.score == lossyScore }
