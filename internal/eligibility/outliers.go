package eligibility

import (
	"cmp"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/tracking"
)

// A server that fails at once has the fewest connections, and would attract all new ones. Whoever sees its
// replies watches it: its own host or, for a NAT backend, each entry host. A host reports its verdict on its own
// server, so all peers heed it at once.
//
// Nothing here knows a protocol, so a server is only ever compared with the others. Clients can make any server
// look bad. So an ejection is also an experiment: the server's clients go to the others, and if those then look
// the same, it is acquitted.

const (
	// A server is judged by its last runLength connections, and by all of the last runSpan, so that a burst
	// of bad ones does not hide the good ones.
	runLength = 8
	runSpan   = 400 * time.Millisecond
	// Those must have ended within quickRun, which monitors that dial an idle host do not achieve. If at least
	// minRedirected came from the clients of other hosts, slowRun will do.
	quickRun      = 3 * time.Second
	slowRun       = time.Minute
	minRedirected = 2
	// muchSooner is how many times longer the others' connections must last.
	muchSooner = 10
	// longest caps the durations that are compared, since the ends of long connections may be missed.
	longest = 8 * time.Second
	// patient is how long a client must have waited before the lack of an answer is the server's fault.
	patient = 250 * time.Millisecond
	// A server's Figures are those of its last figuresOf connections within slowRun, and need minFigures.
	figuresOf, minFigures = 16, 3
	// The first ejection lasts firstEjection, and each further one four times as long, up to longestEjection.
	firstEjection   = 2 * time.Second
	longestEjection = 30 * time.Second
	// acquittal is how long a server is not suspected of the same again.
	acquittal = 30 * time.Second
	// maxNotes bounds the samples that a Watch keeps.
	maxNotes = 256
	// A UDP request counts as unanswered after replyTime, if the server has sent nothing to anybody for quietTime.
	replyTime, quietTime = time.Second, 10 * time.Second
)

// An Ejection says why a server gets no connections for a while.
type Ejection uint8

// The ejections. Reports carry these numbers.
const (
	NotEjected      Ejection = iota
	EjectedOnTrial           // for the first time: its clients may be at fault
	EjectedSilent            // again, because it does not answer
	EjectedTooQuick          // again, because it ends connections far sooner than the others
)

// Figures describe a server's recent connections. They are zero if too few have ended lately.
type Figures struct {
	// Lasts is a duration that three quarters of them reach.
	Lasts time.Duration
	// Bytes is the median length of their answers; 0 if a quarter get none.
	Bytes uint32
}

// A Watch judges one server of one service. The zero Watch is ready.
type Watch struct {
	notes []note    // the latest samples, oldest first
	last  time.Time // of the last Add
	since time.Time // connections that began earlier are no evidence

	waiting []note    // UDP requests since the last reply
	replied time.Time // when that was

	ejection  Ejection
	until     time.Time     // when the ejection ends, or has ended
	length    time.Duration // of the last ejection
	evidence  run           // for it
	acquitted run           // the evidence that has turned out to mean nothing
	calm      time.Time     // until when such evidence is ignored
}

// A note is a sample that was taken between two times.
type note struct {
	tracking.Sample
	after, before time.Time
}

// isMeaningless reports whether the client left before it could expect an answer, as probes and port checks do.
func (n *note) isMeaningless() bool {
	return n.Ended && n.Bytes == 0 && !n.ByServer && n.Lasted < patient
}

// Add adds the samples since the last call. Call it regularly, also without any.
func (w *Watch) Add(samples []tracking.Sample, now time.Time) {
	for _, s := range samples {
		w.notes = append(w.notes, note{s, cmp.Or(w.last, now), now})
	}
	w.last = now
	w.notes = w.notes[max(len(w.notes)-maxNotes, 0):]
	w.notes = slices.DeleteFunc(w.notes, func(n note) bool { return now.Sub(n.before) > slowRun })
}

// AddDatagrams is Add for a UDP service, whose firewall no handshake tests. Replies count as connections that were
// answered, and requests as ones that were not, but only while the server is silent to all. So requests that deserve no
// reply cannot make a server look bad that has real clients.
func (w *Watch) AddDatagrams(samples []tracking.Sample, now time.Time) {
	var ends []tracking.Sample
	for _, s := range samples {
		if s.Ended {
			w.waiting, w.replied = nil, now
			ends = append(ends, tracking.Sample{Ended: true, Lasted: replyTime, Bytes: 1})
		} else if len(w.waiting) < maxNotes {
			w.waiting = append(w.waiting, note{Sample: s, before: now})
		}
	}
	for len(w.waiting) > 0 && now.Sub(w.waiting[0].before) >= replyTime && now.Sub(w.replied) >= quietTime {
		ends = append(ends, tracking.Sample{Ended: true, Lasted: replyTime, Redirected: w.waiting[0].Redirected})
		w.waiting = w.waiting[1:]
	}
	w.Add(ends, now)
}

// Ejection returns the verdict of the last Review.
func (w *Watch) Ejection() Ejection { return w.ejection }

// Figures returns what other servers are compared with.
func (w *Watch) Figures() Figures {
	var ends []tracking.Sample
	for _, n := range slices.Backward(w.notes) {
		if n.Ended && !n.isMeaningless() && len(ends) < figuresOf {
			ends = append(ends, n.Sample)
		}
	}
	if len(ends) < minFigures {
		return Figures{}
	}
	// A server is suspected only of what is rare at the others. If they have both kinds of connections, it
	// would now and then have a run of the worse kind by chance.
	f := Figures{Lasts: quantile(ends, 4, lasted)}
	if quantile(ends, 4, sent) > 0 {
		ends = slices.DeleteFunc(ends, func(s tracking.Sample) bool { return s.Bytes == 0 })
		f = Figures{quantile(ends, 4, lasted), quantile(ends, 2, sent)}
	}
	return f
}

func lasted(s tracking.Sample) time.Duration { return min(max(s.Lasted, time.Microsecond), longest) }
func sent(s tracking.Sample) uint32          { return s.Bytes }

// quantile returns the lower median of a property if parts is 2, and its first quartile if it is 4. The list must
// not be empty.
func quantile[T any, V cmp.Ordered](list []T, parts int, of func(T) V) V {
	values := make([]V, len(list))
	for i := range list {
		values[i] = of(list[i])
	}
	slices.Sort(values)
	return values[(len(values)-1)/parts]
}

// A run is a server's latest connections.
type run struct {
	Figures                   // their medians
	begun   int               // some of these may still be open
	ends    []tracking.Sample // none is meaningless
}

// latestRun returns the shortest run that is long enough to judge by, if there is one.
func (w *Watch) latestRun(now time.Time) (r run, ok bool) {
	redirected := 0
	for i, n := range slices.Backward(w.notes) {
		if !n.before.After(w.since) {
			break
		}
		switch {
		case !n.Ended:
			r.begun++
		case n.before.Add(-n.Lasted).Before(w.since):
		case n.isMeaningless():
			r.begun--
		default:
			r.ends = append(r.ends, n.Sample)
			if n.Redirected {
				redirected++
			}
		}
		firstOfItsTime := i == 0 || w.notes[i-1].before.Before(n.before)
		if firstOfItsTime && len(r.ends) >= runLength && now.Sub(n.after) >= runSpan {
			r.Figures = Figures{quantile(r.ends, 2, lasted), quantile(r.ends, 2, sent)}
			return r, redirected >= minRedirected || now.Sub(n.before) <= quickRun
		}
	}
	return r, false
}

func (r *run) count(is func(tracking.Sample) bool) (n int) {
	for _, s := range r.ends {
		if is(s) {
			n++
		}
	}
	return n
}

// resembles reports whether a run is no worse than an earlier one.
func (r *run) resembles(earlier *run) bool {
	return (r.Bytes == 0) == (earlier.Bytes == 0) && r.Lasts >= earlier.Lasts/4
}

// judge compares a run with the other servers, and returns what is wrong with it, if anything. Connections that
// are still open count in its favour.
func (r *run) judge(others *reference) Ejection {
	all := max(r.begun, len(r.ends))
	unanswered := r.count(func(s tracking.Sample) bool { return s.Bytes == 0 })
	if unanswered == len(r.ends) && 4*unanswered >= 3*all {
		// If no connection has ended at the others, they can only be compared with one that slams the door.
		if others.Bytes > 0 || others.onlyHold && r.Lasts < patient {
			return EjectedSilent
		}
	}
	// A server that gives the same answers is merely fast, and the others may be overloaded.
	sameAnswers := max(r.Bytes, others.Bytes)-min(r.Bytes, others.Bytes) <= 2+others.Bytes/64
	if others.Bytes == 0 || r.Bytes == 0 || sameAnswers || r.Lasts*muchSooner > others.Lasts {
		return NotEjected
	}
	// Good connections are what a malicious client cannot take away, so very few of them clear a server.
	usual := r.count(func(s tracking.Sample) bool { return s.Lasted >= others.Lasts })
	quick := r.count(func(s tracking.Sample) bool { return s.Lasted < others.Lasts/2 })
	if usual <= all/64 && 8*quick >= 7*all {
		return EjectedTooQuick
	}
	return NotEjected
}

// A reference is what the other servers of a service are like.
type reference struct {
	Figures       // the lower medians of theirs
	onlyHold bool // they have connections, but none has figures
}

// compareWith returns the reference for a host: all others that are known to be well.
func compareWith(id string, hosts []Host) (ref reference) {
	var known []Figures
	for i := range hosts {
		h := &hosts[i]
		if h.ID == id || h.Ejection != NotEjected || h.Check != CheckPasses || h.absence().Reason != None || h.cause().Reason != None {
			continue
		}
		ref.onlyHold = ref.onlyHold || h.Conns > 1
		if h.Figures.Lasts > 0 {
			known = append(known, h.Figures)
		}
	}
	if len(known) == 0 {
		return ref
	}
	return reference{Figures: Figures{
		Lasts: quantile(known, 2, func(f Figures) time.Duration { return f.Lasts }),
		Bytes: quantile(known, 2, func(f Figures) uint32 { return f.Bytes }),
	}}
}

// Review ejects the server, or ends its ejection. id is its host's among the hosts of the service.
func (w *Watch) Review(id string, hosts []Host, now time.Time) {
	if w.ejection != NotEjected {
		others := compareWith(id, hosts)
		others.Lasts *= 3 // chance alone moves it a little
		innocent := w.evidence.judge(&others) == NotEjected
		if innocent && others.Lasts > 0 {
			w.acquitted, w.calm, w.length = w.evidence, now.Add(acquittal), 0
		}
		if innocent || !now.Before(w.until) { // it is tried again
			w.ejection, w.until, w.since = NotEjected, now, now
		}
		return
	}
	r, ok := w.latestRun(now)
	if !ok || now.Before(w.calm) && r.resembles(&w.acquitted) {
		return
	}
	others := compareWith(id, hosts)
	fault := r.judge(&others)
	if now.Sub(w.until) > slowRun || fault == NotEjected && !r.resembles(&w.evidence) {
		w.length = 0
	}
	switch {
	case fault == NotEjected:
		return
	case w.length == 0:
		w.ejection, w.length = EjectedOnTrial, firstEjection
	default:
		w.ejection, w.length = fault, min(4*w.length, longestEjection)
	}
	w.evidence, w.until = r, now.Add(w.length)
}

// judgeEjections excludes the servers that were ejected, but no more than half of the candidates. Those that were
// ejected more than once go first.
func judgeEjections(hosts []Host, verdicts []Verdict) {
	room := 0
	for i := range verdicts {
		if verdicts[i].Eligible() {
			room++
		}
	}
	room /= 2
	for _, ejection := range []Ejection{EjectedSilent, EjectedTooQuick, EjectedOnTrial} {
		for i := range hosts {
			if room > 0 && hosts[i].Ejection == ejection && verdicts[i].Eligible() {
				verdicts[i].exclude(because(ejection.Reason()))
				room--
			}
		}
	}
}

// Reason returns the reason that goes with an ejection.
func (e Ejection) Reason() Reason {
	return map[Ejection]Reason{EjectedOnTrial: Suspect, EjectedSilent: Silent, EjectedTooQuick: TooQuick}[e]
}

// levelLoads keeps a server with quick connections from attracting all new ones before any other has figures to
// compare with. It counts as no less loaded than the lightest of those, so some connections go there.
func levelLoads(hosts []Host, verdicts []Verdict) {
	var lightest *Host
	var known []int
	for i := range hosts {
		h := &hosts[i]
		switch {
		case !verdicts[i].Eligible():
		case h.Figures.Lasts > 0:
			known = append(known, i)
		case lightest == nil || uint64(h.Conns)*uint64(lightest.Weight) < uint64(lightest.Conns)*uint64(h.Weight):
			lightest = h
		}
	}
	if lightest == nil || len(known) != 1 { // two can be compared
		return
	}
	if h := &hosts[known[0]]; !h.Local && h.Figures.Lasts < patient {
		verdicts[known[0]].MinConns = uint32(min(uint64(lightest.Conns)*uint64(h.Weight)/uint64(lightest.Weight), 1<<30))
	}
}
