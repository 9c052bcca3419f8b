package choices

import (
	"slices"
	"time"
	"unique"

	"github.com/carom-dpr/carom/lb"
)

// maxCandidates is how many candidates are remembered with a choice. In a larger cluster these are this
// host and the least busy peers.
const maxCandidates = 8

// A view is what a policy saw when it was asked, and what it chose.
type view struct {
	summary     *snapshotSummary // nil: the policy was not asked, or its answer is lost
	age         time.Duration    // of the snapshot
	choice      lb.Choice
	conns       [maxCandidates]int32 // of the summary's candidates
	active      [maxCandidates]int32
	waiting     [maxCandidates]int32
	fresh       [maxCandidates]bool // whether the counts came from a load notice
	chosenID    string              // of the chosen peer, which need not be a candidate; "" for this host
	chosenConns int32
	chosenPrice time.Duration
}

// A snapshotSummary has what all choices from one snapshot have in common. On a quiet host each choice has a snapshot
// of its own. So a summary is small, and refers to no part of its snapshot.
type snapshotSummary struct {
	policy     lb.Policy
	built      time.Time     // by the wall clock
	clock      time.Duration // the same moment as built, by the clock of Pick
	isComplete bool          // the candidates are all hosts
	index      []int32       // the candidates' indexes in the snapshot

	states  unique.Handle[[maxCandidates]hostState] // of the candidates; summaries with equal states share them
	figures [maxCandidates]hostFigures
}

// hostFigures are the fields of an lb.Host that change with each snapshot, in half of their size.
type hostFigures struct {
	age, meanWait, price microseconds
	rate                 float32
}

type microseconds float32

func toMicroseconds(d time.Duration) microseconds { return microseconds(d.Microseconds()) }
func (m microseconds) duration() time.Duration    { return time.Duration(m) * time.Microsecond }

// A hostState has the facts about a candidate that rarely change.
type hostState struct {
	id       string
	excluded string // why the host is not eligible, in words
	weight   uint16
	flags    lb.Flags
	relayed  bool
}

func summarizeSnapshot(policy lb.Policy, s *lb.Snapshot) *snapshotSummary {
	x := &snapshotSummary{
		policy:     ByValue(policy),
		built:      time.Now(),
		clock:      s.Taken,
		isComplete: len(s.Hosts) <= maxCandidates,
	}
	for i := range s.Hosts {
		x.index = append(x.index, int32(i))
	}
	if !x.isComplete {
		slices.SortStableFunc(x.index, func(a, b int32) int { return rankCandidate(s, a) - rankCandidate(s, b) })
		x.index = slices.Clone(x.index[:maxCandidates])
	}
	var states [maxCandidates]hostState
	for k, i := range x.index {
		h := &s.Hosts[i]
		states[k] = hostState{id: h.ID, excluded: s.Excluded[h.ID], weight: h.Weight, flags: h.Flags, relayed: h.Relayed}
		x.figures[k] = hostFigures{
			age:      toMicroseconds(h.Age),
			meanWait: toMicroseconds(h.MeanWait),
			price:    toMicroseconds(h.Price),
			rate:     float32(h.Rate),
		}
	}
	x.states = unique.Make(states)
	return x
}

// hosts returns what is remembered of the candidates, in a new slice.
func (x *snapshotSummary) hosts() []lb.Host {
	hosts := make([]lb.Host, len(x.index))
	for k := range hosts {
		state := x.states.Value()[k]
		f := x.figures[k]
		hosts[k] = lb.Host{
			ID: state.id, Weight: state.weight, Flags: state.flags,
			Age: f.age.duration(), MeanWait: f.meanWait.duration(), Price: f.price.duration(), Rate: float64(f.rate),
		}
	}
	return hosts
}

// The ranks of the groups of candidates. An eligible peer's connections are added to the rank of its group. They
// count only up to maxRankedConns, so that the groups do not overlap.
// The difference of any two ranks fits into 32 bits.
const (
	rankLocal          = -1
	rankWithNotices    = 0
	rankWithoutNotices = 1 << 30
	rankIneligible     = 1<<31 - 2

	maxRankedConns = 1 << 29
)

// rankCandidate returns a host's key for sorting. The hosts with the lowest ranks are remembered.
func rankCandidate(s *lb.Snapshot, i int32) int {
	switch h := &s.Hosts[i]; {
	case h.IsLocal():
		return rankLocal
	case !h.Eligible():
		return rankIneligible
	case h.Feed.Notice != nil:
		active, _ := h.Active()
		return rankWithNotices + int(min(active, maxRankedConns))
	default:
		return rankWithoutNotices + int(min(h.Open(), maxRankedConns))
	}
}

// look returns what a policy sees of the hosts of the summary's snapshot. It panics if the choice names no host.
func (x *snapshotSummary) look(hosts []lb.Host, age time.Duration, made lb.Choice) view {
	seen := view{summary: x, age: age, choice: made}
	for k, i := range x.index {
		seen.conns[k] = int32(hosts[i].Open())
		active, _ := hosts[i].Active()
		seen.active[k] = int32(active)
		waiting, _ := hosts[i].Waiting()
		seen.waiting[k] = int32(waiting)
		seen.fresh[k] = hosts[i].Feed.HasNotice()
	}
	if made.Action == lb.Redirect {
		chosen := &hosts[made.Host]
		seen.chosenPrice = chosen.Price
		seen.chosenConns = int32(chosen.Open())
		if !chosen.IsLocal() {
			seen.chosenID = chosen.ID
		}
	}
	return seen
}
