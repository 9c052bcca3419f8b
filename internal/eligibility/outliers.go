package eligibility

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/flow/evidence"
)

// A server that fails at once has the fewest connections, and would attract all new ones. So each host watches
// its own servers. It reports its verdict, and all peers act on it at once.
//
// Nothing here knows a protocol, so a server is only ever compared with the others, and clients can make any server
// look bad. The verdict is therefore a guess. It comes early, and lasts as long as the latest connections bear it out.

const (
	// A server is judged by its last minWindowConns connections, and by all of the last minWindowSpan.
	minWindowConns = 3
	minWindowSpan  = 400 * time.Millisecond
	// So few may be chance, and are evidence only for minEvidenceTime. Each further failure in a row doubles that time.
	// No sample counts for longer than maxWindow.
	minEvidenceTime = 2 * time.Second
	maxWindow       = time.Minute
	// If no connection ends at the other servers, monitors may be all that ends here. So the first failures must then
	// come within maxFirstSpan.
	maxFirstSpan = 5 * time.Second
	// reportLag is how long it takes until a peer's first connections show in the Stats that this host has of it.
	reportLag = 1500 * time.Millisecond
	// durationRatio is how many times longer the others' connections must last.
	durationRatio = 10
	// maxDuration caps the durations that are compared, since the ends of long connections may be missed.
	maxDuration = 8 * time.Second
	// minClientWait is how long a client must have waited before the lack of a reply is the server's fault.
	minClientWait = 250 * time.Millisecond
	// A server's Stats are those of its last statsSamples connections within maxWindow, and need minStatsSamples.
	statsSamples, minStatsSamples = 16, 3
	// maxSamples bounds each list of samples that an OutlierDetector keeps.
	maxSamples = 256
	// A UDP request counts as failed after replyTimeout, if the server has sent nothing to anybody for quietTime.
	replyTimeout, quietTime = time.Second, 10 * time.Second
)

// An Ejection says why few connections are redirected to a server.
type Ejection uint8

// The ejections. Reports carry these numbers.
const (
	NotEjected       Ejection = iota
	EjectedNoReplies          // it does not reply
	EjectedTooQuick           // it ends connections far sooner than the others
)

// Reason returns the reason that goes with an ejection.
func (e Ejection) Reason() Reason {
	switch e {
	case EjectedNoReplies:
		return NoReplies
	case EjectedTooQuick:
		return TooQuick
	}
	return None
}

// Stats describe a server's recent connections. They are zero if too few have ended lately.
type Stats struct {
	// Duration is a duration that three quarters of them reach.
	Duration time.Duration
	// Bytes is the median length of their replies; 0 if a quarter get none.
	Bytes uint32
}

// An OutlierDetector decides whether one server of one service is ejected. The zero value is ready.
type OutlierDetector struct {
	all        sampleList
	redirected sampleList // apart, since the host's own clients would crowd out the few trials
	lastAdd    time.Time
	ejection   Ejection

	others      Stats     // the baseline
	isDisputed  bool      // the baseline is a server with pools, although other servers do have Stats
	pooledSince time.Time // since when some other host has many connections, and no Stats

	isUDP     bool
	pending   sampleList // UDP requests since the last reply
	lastReply time.Time  // when that was
}

// A sampleList has a server's latest samples, oldest first.
type sampleList []timedSample

// A timedSample is a sample, and when it was added.
type timedSample struct {
	evidence.Sample
	added time.Time
}

// isAborted reports whether the client left before it could expect a reply, as probes and port checks do.
func (s *timedSample) isAborted() bool {
	return s.Ended && s.Bytes == 0 && !s.ByServer && s.Duration < minClientWait
}

// Add adds the samples since the last call, and judges the server. Call it several times a second, also without any.
func (d *OutlierDetector) Add(samples []evidence.Sample, now time.Time) {
	for _, s := range samples {
		d.all = append(d.all, timedSample{s, now})
		if s.Redirected {
			d.redirected = append(d.redirected, timedSample{s, now})
		}
	}
	d.lastAdd = now
	d.all = d.all[max(len(d.all)-maxSamples, 0):]
	d.redirected = d.redirected[max(len(d.redirected)-maxSamples, 0):]
	d.all = slices.DeleteFunc(d.all, d.isOld)
	d.redirected = slices.DeleteFunc(d.redirected, d.isOld)
	d.ejection = d.judge()
}

func (d *OutlierDetector) isOld(s timedSample) bool { return d.lastAdd.Sub(s.added) > maxWindow }

// AddDatagrams is Add for a UDP service, whose firewall no handshake tests. Replies count as connections that
// were served, and requests as ones that were not, but only while the server is silent to all. So requests that
// deserve no reply cannot make a server look bad that has real clients.
func (d *OutlierDetector) AddDatagrams(samples []evidence.Sample, now time.Time) {
	d.isUDP = true
	var ends []evidence.Sample
	for _, s := range samples {
		if s.Ended {
			d.pending = nil
			d.redirected = nil // a reply does not tell whether its flow was redirected
			d.lastReply = now
			ends = append(ends, evidence.Sample{Ended: true, Duration: replyTimeout, Bytes: 1})
		} else if len(d.pending) < maxSamples {
			d.pending = append(d.pending, timedSample{s, now})
		}
	}
	for len(d.pending) > 0 && now.Sub(d.pending[0].added) >= replyTimeout && now.Sub(d.lastReply) >= quietTime {
		ends = append(ends, evidence.Sample{Ended: true, Duration: replyTimeout, Redirected: d.pending[0].Redirected})
		d.pending = d.pending[1:]
	}
	d.Add(ends, now)
}

// Ejection returns the verdict of the last Add.
func (d *OutlierDetector) Ejection() Ejection { return d.ejection }

// Stats returns what other servers are compared with.
func (d *OutlierDetector) Stats() Stats {
	var ends []evidence.Sample
	for _, s := range slices.Backward(d.all) {
		if len(ends) == statsSamples {
			break
		}
		if s.Ended && !s.isAborted() {
			ends = append(ends, s.Sample)
		}
	}
	if len(ends) < minStatsSamples {
		return Stats{}
	}
	// A server is suspected only of what is rare at the others. If they have both kinds of connections, it
	// would now and then have a series of the worse kind by chance.
	if quantile(ends, 4, bytesOf) == 0 {
		return Stats{Duration: quantile(ends, 4, durationOf)}
	}
	ends = slices.DeleteFunc(ends, func(s evidence.Sample) bool { return s.Bytes == 0 })
	return Stats{quantile(ends, 4, durationOf), quantile(ends, 2, bytesOf)}
}

func durationOf(s evidence.Sample) time.Duration {
	return min(max(s.Duration, time.Microsecond), maxDuration)
}
func bytesOf(s evidence.Sample) uint32 { return s.Bytes }

// quantile returns the lower median of a property if parts is 2, and its first quartile if it is 4. The list must
// not be empty.
func quantile[V cmp.Ordered](list []evidence.Sample, parts int, of func(evidence.Sample) V) V {
	values := make([]V, len(list))
	for i := range list {
		values[i] = of(list[i])
	}
	slices.Sort(values)
	return values[(len(values)-1)/parts]
}

// judge returns what is wrong with the server.
func (d *OutlierDetector) judge() Ejection {
	others := d.others
	latest := d.latest(d.all, minWindowConns)
	if len(latest.ends) == 0 || others.Bytes == 0 {
		return NotEjected
	}
	isFirstVerdict := d.ejection == NotEjected
	if others.Bytes == unknownReply && isFirstVerdict && d.lastAdd.Sub(latest.since) > maxFirstSpan {
		return NotEjected
	}

	// Errors are all alike. A server whose replies vary, or are like the others', is merely fast.
	f := failure{reply: quantile(latest.ends, 2, bytesOf), maxQuick: others.Duration / durationRatio}
	f.mustClose = d.isDisputed // those other servers may fail alike, or all may serve short requests
	if !isFirstVerdict {       // or one error that a busy host sends late would bring all clients back
		f.maxQuick = others.Duration / 2
	}
	if isSimilar(f.reply, others.Bytes) || !latest.mostlyFails(f) || !d.isRecent(f) {
		return NotEjected
	}
	// The last redirected connection must have failed, too. An idle host may have no other clients than monitors, and
	// these must not outweigh a trial that succeeds.
	if !d.latest(d.redirected, 1).mostlyFails(f) {
		return NotEjected
	}
	if f.reply == 0 {
		return EjectedNoReplies
	}
	return EjectedTooQuick
}

// A failure describes how a server's connections seem to fail.
type failure struct {
	reply     uint32 // the length of its error message, or 0
	maxQuick  time.Duration
	mustClose bool // an error counts only if the server has then closed the connection
}

func (f failure) isQuick(s evidence.Sample) bool { return s.Duration < f.maxQuick }

// matches reports whether a connection has got no reply at all, or the error at once.
func (f failure) matches(s evidence.Sample) bool {
	if f.reply == 0 {
		return s.Bytes == 0
	}
	if f.mustClose && !s.ByServer {
		return false
	}
	return f.isQuick(s) && isSimilar(s.Bytes, f.reply)
}

// isRecent reports whether the server's last connections are still evidence. An ejected server may get none for a while.
func (d *OutlierDetector) isRecent(f failure) bool {
	var lastEnd time.Time
	inARow := 0
	for _, s := range slices.Backward(d.all) {
		if !s.Ended || s.isAborted() {
			continue
		}
		lastEnd = cmp.Or(lastEnd, s.added)
		if !f.matches(s.Sample) {
			break
		}
		inARow++
	}
	evidenceTime := minEvidenceTime
	for range inARow - minWindowConns {
		evidenceTime = min(2*evidenceTime, maxWindow)
	}
	return d.lastAdd.Sub(lastEnd) < evidenceTime
}

// isSimilar reports whether two replies have about the same length. A reply is never like none.
func isSimilar(a, b uint32) bool {
	return (a == 0) == (b == 0) && max(a, b)-min(a, b) <= 2+b/64
}

// A window holds a server's latest connections.
type window struct {
	ends  []evidence.Sample // none is aborted
	begun int               // some of these may still be open
	since time.Time         // when its first sample was added
}

// latest returns the shortest window of a list that spans minWindowSpan and has n ends, or an empty one.
func (d *OutlierDetector) latest(l sampleList, n int) (w window) {
	for _, s := range slices.Backward(l) {
		isBeyond := s.added.Before(w.since) && d.lastAdd.Sub(s.added) >= minWindowSpan
		if isBeyond && len(w.ends) >= n {
			break
		}
		// A connection that has only just begun may be about to fail. It may keep an ejection from beginning, but not end one.
		isTooNew := d.ejection != NotEjected && d.lastAdd.Sub(s.added) < minWindowSpan
		switch {
		case s.isAborted():
			w.begun--
		case s.Ended:
			w.ends = append(w.ends, s.Sample)
		case !isTooNew:
			w.begun++
		}
		w.since = s.added
	}
	if len(w.ends) < n {
		return window{}
	}
	return w
}

// mostlyFails reports whether three quarters of a window's connections have failed.
func (w window) mostlyFails(f failure) bool {
	failed, quick := 0, 0
	for _, s := range w.ends {
		if f.matches(s) {
			failed++
		}
		if f.isQuick(s) {
			quick++
		}
	}
	// If a server fails at once, a connection that stays open speaks for it. If it hangs, all stay open for a while.
	all := len(w.ends)
	if 2*quick > all {
		all = max(all, w.begun)
	}
	return failed > 0 && 4*failed >= 3*all
}

// unknownReply stands for the length of the replies of a server that has no Stats.
const unknownReply = math.MaxUint32

// These stand in for the Stats of a server at which no connection has ended lately.
var (
	// A server whose connections stay open, as in a database's pools. Beside it, a connection that ends within 25 ms is
	// quick. A longer time would take in young connections that a server closes when it reloads.
	poolsStats = Stats{Duration: durationRatio * 25 * time.Millisecond, Bytes: unknownReply}
	// A server that is idle, or has only just got its first clients. It is only assumed to reply.
	idleStats = Stats{Bytes: unknownReply}
)

// CompareWith sets what the server is compared with from now on: a typical one of the other healthy servers. self is
// its host, and hosts are all of the service. Ejected servers count too, or one ejection would lead to the next.
func (d *OutlierDetector) CompareWith(self *Host, hosts []Host, now time.Time) {
	var known []Stats
	pooled, idle := 0, 0
	for i := range hosts {
		h := &hosts[i]
		isHealthy := h.Check == CheckPasses && h.stateCause().Reason == None && h.healthCause().Reason == None
		switch {
		case h.ID == self.ID || !isHealthy:
		case h.Backup != self.Backup: // a backup may only serve an error page
		case h.Stats.Duration > 0:
			known = append(known, h.Stats)
		case d.isUDP: // without Stats nothing says that this kind of server replies at all
		case h.Conns > max(self.Conns/2, 1): // a full server falls behind only when it is too late
			pooled++
		default:
			idle++
		}
	}

	hasStats := len(known) > 0
	if pooled == 0 || d.pooledSince.IsZero() {
		d.pooledSince = now
	}
	if now.Sub(d.pooledSince) >= reportLag {
		known = append(known, slices.Repeat([]Stats{poolsStats}, pooled)...)
	}
	switch {
	case len(known) > 0:
		d.others = upperMedian(known)
	case pooled+idle > 0:
		d.others = idleStats
	default:
		d.others = Stats{}
	}
	d.isDisputed = hasStats && d.others == poolsStats
}

// upperMedian returns the Stats of a typical server. Of two it takes the one that looks less like a failure, so that
// two servers which fail alike do not excuse each other.
func upperMedian(list []Stats) Stats {
	replies := func(s Stats) uint32 { return min(s.Bytes, 1) }
	slices.SortFunc(list, func(a, b Stats) int {
		return cmp.Or(cmp.Compare(replies(a), replies(b)), cmp.Compare(a.Duration, b.Duration))
	})
	return list[len(list)/2]
}
