package eligibility

import (
	"cmp"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/flow/evidence"
)

// A server that fails at once has the fewest connections, and would attract all new ones. So each host watches
// its own servers. It reports its verdict, and all peers act on it at once.
//
// Nothing here knows a protocol, so a server is only ever compared with the others. Clients can make any server
// look bad. So an ejection is also an experiment: the server's clients go to the others, and if those then look
// the same, it was a false alarm.

const (
	// A server is judged by its last minWindowConns connections, and by all of the last minWindowSpan, so that a burst
	// of bad ones does not hide the good ones.
	minWindowConns = 8
	minWindowSpan  = 400 * time.Millisecond
	// Those must have ended within maxLocalWindow, which monitors that dial an idle host do not achieve. If at least
	// minRedirected came from the clients of other hosts, maxWindow will do.
	maxLocalWindow = 3 * time.Second
	maxWindow      = time.Minute
	minRedirected  = 2
	// durationRatio is how many times longer the others' connections must last.
	durationRatio = 10
	// maxDuration caps the durations that are compared, since the ends of long connections may be missed.
	maxDuration = 8 * time.Second
	// minClientWait is how long a client must have waited before the lack of a reply is the server's fault.
	minClientWait = 250 * time.Millisecond
	// A server's Stats are those of its last statsSamples connections within maxWindow, and need minStatsSamples.
	statsSamples, minStatsSamples = 16, 3
	// The first ejection lasts baseEjectionTime, and each further one four times as long, up to maxEjectionTime.
	baseEjectionTime = 2 * time.Second
	maxEjectionTime  = 30 * time.Second
	// suppressTime is how long a server is not suspected of the same again.
	suppressTime = 30 * time.Second
	// maxSamples bounds the samples that an OutlierDetector keeps.
	maxSamples = 256
	// A UDP request counts as failed after replyTimeout, if the server has sent nothing to anybody for quietTime.
	replyTimeout, quietTime = time.Second, 10 * time.Second
)

// An Ejection says why a server gets no connections for a while.
type Ejection uint8

// The ejections. Reports carry these numbers.
const (
	NotEjected       Ejection = iota
	EjectedFirstTime          // for the first time: its clients may be at fault
	EjectedNoReplies          // again, because it does not reply
	EjectedTooQuick           // again, because it ends connections far sooner than the others
)

// Stats describe a server's recent connections. They are zero if too few have ended lately.
type Stats struct {
	// Duration is a duration that three quarters of them reach.
	Duration time.Duration
	// Bytes is the median length of their replies; 0 if a quarter get none.
	Bytes uint32
}

// An OutlierDetector decides whether one server of one service is ejected. The zero value is ready.
type OutlierDetector struct {
	samples []timedSample // the latest samples, oldest first
	lastAdd time.Time     // of the last Add
	since   time.Time     // connections that began earlier are no evidence

	pending   []timedSample // UDP requests since the last reply
	lastReply time.Time     // when that was

	ejection      Ejection
	until         time.Time     // when the ejection ends, or has ended
	ejectionTime  time.Duration // of the last ejection
	evidence      window        // for it
	falseAlarm    window        // the evidence that has turned out to mean nothing
	suppressUntil time.Time     // until when such evidence is ignored
}

// A timedSample is a sample that was taken between two times.
type timedSample struct {
	evidence.Sample
	after, before time.Time
}

// isAborted reports whether the client left before it could expect a reply, as probes and port checks do.
func (n *timedSample) isAborted() bool {
	return n.Ended && n.Bytes == 0 && !n.ByServer && n.Duration < minClientWait
}

// Add adds the samples since the last call. Call it regularly, also without any.
func (d *OutlierDetector) Add(samples []evidence.Sample, now time.Time) {
	for _, s := range samples {
		d.samples = append(d.samples, timedSample{s, cmp.Or(d.lastAdd, now), now})
	}
	d.lastAdd = now
	d.samples = d.samples[max(len(d.samples)-maxSamples, 0):]
	d.samples = slices.DeleteFunc(d.samples, func(n timedSample) bool { return now.Sub(n.before) > maxWindow })
}

// AddDatagrams is Add for a UDP service, whose firewall no handshake tests. Replies count as connections that
// were served, and requests as ones that were not, but only while the server is silent to all. So requests that
// deserve no reply cannot make a server look bad that has real clients.
func (d *OutlierDetector) AddDatagrams(samples []evidence.Sample, now time.Time) {
	var ends []evidence.Sample
	for _, s := range samples {
		if s.Ended {
			d.pending, d.lastReply = nil, now
			ends = append(ends, evidence.Sample{Ended: true, Duration: replyTimeout, Bytes: 1})
		} else if len(d.pending) < maxSamples {
			d.pending = append(d.pending, timedSample{Sample: s, before: now})
		}
	}
	for len(d.pending) > 0 && now.Sub(d.pending[0].before) >= replyTimeout && now.Sub(d.lastReply) >= quietTime {
		ends = append(ends, evidence.Sample{Ended: true, Duration: replyTimeout, Redirected: d.pending[0].Redirected})
		d.pending = d.pending[1:]
	}
	d.Add(ends, now)
}

// Ejection returns the verdict of the last Update.
func (d *OutlierDetector) Ejection() Ejection { return d.ejection }

// Stats returns what other servers are compared with.
func (d *OutlierDetector) Stats() Stats {
	var ends []evidence.Sample
	for _, n := range slices.Backward(d.samples) {
		if n.Ended && !n.isAborted() && len(ends) < statsSamples {
			ends = append(ends, n.Sample)
		}
	}
	if len(ends) < minStatsSamples {
		return Stats{}
	}
	// A server is suspected only of what is rare at the others. If they have both kinds of connections, it
	// would now and then have a series of the worse kind by chance.
	f := Stats{Duration: quantile(ends, 4, durationOf)}
	if quantile(ends, 4, bytesOf) > 0 {
		ends = slices.DeleteFunc(ends, func(s evidence.Sample) bool { return s.Bytes == 0 })
		f = Stats{quantile(ends, 4, durationOf), quantile(ends, 2, bytesOf)}
	}
	return f
}

func durationOf(s evidence.Sample) time.Duration {
	return min(max(s.Duration, time.Microsecond), maxDuration)
}
func bytesOf(s evidence.Sample) uint32 { return s.Bytes }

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

// A window holds a server's latest connections.
type window struct {
	Stats                   // their medians
	begun int               // some of these may still be open
	ends  []evidence.Sample // none is aborted
}

// latestWindow returns the shortest window that is long enough to judge by, if there is one.
func (d *OutlierDetector) latestWindow(now time.Time) (w window, ok bool) {
	redirected := 0
	for i, n := range slices.Backward(d.samples) {
		if !n.before.After(d.since) {
			break
		}
		switch {
		case !n.Ended:
			w.begun++
		case n.before.Add(-n.Duration).Before(d.since):
		case n.isAborted():
			w.begun--
		default:
			w.ends = append(w.ends, n.Sample)
			if n.Redirected {
				redirected++
			}
		}
		firstOfItsTime := i == 0 || d.samples[i-1].before.Before(n.before)
		if firstOfItsTime && len(w.ends) >= minWindowConns && now.Sub(n.after) >= minWindowSpan {
			w.Stats = Stats{quantile(w.ends, 2, durationOf), quantile(w.ends, 2, bytesOf)}
			return w, redirected >= minRedirected || now.Sub(n.before) <= maxLocalWindow
		}
	}
	return w, false
}

func (w *window) count(is func(evidence.Sample) bool) (n int) {
	for _, s := range w.ends {
		if is(s) {
			n++
		}
	}
	return n
}

// resembles reports whether a window is no worse than an earlier one.
func (w *window) resembles(earlier *window) bool {
	return (w.Bytes == 0) == (earlier.Bytes == 0) && w.Duration >= earlier.Duration/4
}

// compare compares a window with the other servers, and returns what is wrong with it, if anything. Connections that
// are still open count in its favour.
func (w *window) compare(others *baseline) Ejection {
	all := max(w.begun, len(w.ends))
	withoutReply := w.count(func(s evidence.Sample) bool { return s.Bytes == 0 })
	if withoutReply == len(w.ends) && 4*withoutReply >= 3*all {
		// If no connection has ended at the others, they can only be compared with one that closes connections at once.
		if others.Bytes > 0 || others.onlyOpenConns && w.Duration < minClientWait {
			return EjectedNoReplies
		}
	}
	// A server that gives the same replies is merely fast, and the others may be overloaded.
	sameReplies := max(w.Bytes, others.Bytes)-min(w.Bytes, others.Bytes) <= 2+others.Bytes/64
	if others.Bytes == 0 || w.Bytes == 0 || sameReplies || w.Duration*durationRatio > others.Duration {
		return NotEjected
	}
	// Good connections are what a malicious client cannot take away, so very few of them clear a server.
	usual := w.count(func(s evidence.Sample) bool { return s.Duration >= others.Duration })
	quick := w.count(func(s evidence.Sample) bool { return s.Duration < others.Duration/2 })
	if usual <= all/64 && 8*quick >= 7*all {
		return EjectedTooQuick
	}
	return NotEjected
}

// A baseline is what the other servers of a service are like.
type baseline struct {
	Stats              // the lower medians of theirs
	onlyOpenConns bool // they have connections, but none has Stats
}

// baselineFor returns the baseline for a host: all others that are known to be healthy.
func baselineFor(id string, hosts []Host) (ref baseline) {
	var known []Stats
	for i := range hosts {
		h := &hosts[i]
		if h.ID == id || h.Ejection != NotEjected || h.Check != CheckPasses || h.stateCause().Reason != None || h.healthCause().Reason != None {
			continue
		}
		ref.onlyOpenConns = ref.onlyOpenConns || h.Conns > 1
		if h.Stats.Duration > 0 {
			known = append(known, h.Stats)
		}
	}
	if len(known) == 0 {
		return ref
	}
	return baseline{Stats: Stats{
		Duration: quantile(known, 2, func(f Stats) time.Duration { return f.Duration }),
		Bytes:    quantile(known, 2, func(f Stats) uint32 { return f.Bytes }),
	}}
}

// Update ejects the server, or ends its ejection. id is its host's among the hosts of the service.
func (d *OutlierDetector) Update(id string, hosts []Host, now time.Time) {
	if d.ejection != NotEjected {
		others := baselineFor(id, hosts)
		others.Duration *= 3 // chance alone moves it a little
		isCleared := d.evidence.compare(&others) == NotEjected
		if isCleared && others.Duration > 0 {
			d.falseAlarm, d.suppressUntil, d.ejectionTime = d.evidence, now.Add(suppressTime), 0
		}
		if isCleared || !now.Before(d.until) { // it is tried again
			d.ejection, d.until, d.since = NotEjected, now, now
		}
		return
	}
	w, ok := d.latestWindow(now)
	isSuppressed := now.Before(d.suppressUntil) && w.resembles(&d.falseAlarm)
	if !ok || isSuppressed {
		return
	}
	others := baselineFor(id, hosts)
	fault := w.compare(&others)
	if now.Sub(d.until) > maxWindow || fault == NotEjected && !w.resembles(&d.evidence) {
		d.ejectionTime = 0
	}
	switch {
	case fault == NotEjected:
		return
	case d.ejectionTime == 0:
		d.ejection, d.ejectionTime = EjectedFirstTime, baseEjectionTime
	default:
		d.ejection, d.ejectionTime = fault, min(4*d.ejectionTime, maxEjectionTime)
	}
	d.evidence, d.until = w, now.Add(d.ejectionTime)
}

// excludeOutliers excludes the servers that were ejected, but no more than half of the candidates. Those that were
// ejected more than once go first.
func excludeOutliers(hosts []Host, verdicts []Verdict) {
	room := 0
	for i := range verdicts {
		if verdicts[i].Eligible() {
			room++
		}
	}
	room /= 2
	for _, ejection := range []Ejection{EjectedNoReplies, EjectedTooQuick, EjectedFirstTime} {
		for i := range hosts {
			if room > 0 && hosts[i].Ejection == ejection && verdicts[i].Eligible() {
				verdicts[i].exclude(newCause(ejection.Reason()))
				room--
			}
		}
	}
}

// Reason returns the reason that goes with an ejection.
func (e Ejection) Reason() Reason {
	return map[Ejection]Reason{EjectedFirstTime: Suspect, EjectedNoReplies: NoReplies, EjectedTooQuick: TooQuick}[e]
}

// setMinConns keeps a server with quick connections from attracting all new ones before any other has Stats to
// compare with. It counts as no less loaded than the lightest of those, so some connections go there.
func setMinConns(hosts []Host, verdicts []Verdict) {
	var lightest *Host
	var known []int
	for i := range hosts {
		h := &hosts[i]
		switch {
		case !verdicts[i].Eligible():
		case h.Stats.Duration > 0:
			known = append(known, i)
		case lightest == nil || uint64(h.Conns)*uint64(lightest.Weight) < uint64(lightest.Conns)*uint64(h.Weight):
			lightest = h
		}
	}
	if lightest == nil || len(known) != 1 { // two can be compared
		return
	}
	if h := &hosts[known[0]]; !h.Local && h.Stats.Duration < minClientWait {
		verdicts[known[0]].MinConns = uint32(min(uint64(lightest.Conns)*uint64(h.Weight)/uint64(lightest.Weight), 1<<30))
	}
}
