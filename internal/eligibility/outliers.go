package eligibility

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/flow/evidence"
)

// A server that fails at once has the fewest connections, and would attract all new ones. So each host judges
// its own servers. It reports its verdict, and all peers act on it at once.
//
// Nothing here knows a protocol, so a server is only ever compared with the others, and clients can make any server
// look bad. The verdict is therefore a guess. It comes early, and lasts as long as the latest connections bear it out.
//
// For example, a server that has lost its database sends each client the same error of 200 bytes after 1 ms, while the
// others take 50 ms for 9 kB. Three such connections eject it, if redirected clients fare no better. A server is ejected while
// all of this holds:
//
//  1. There is a baseline: a typical one of the other healthy servers, which does reply. CompareWith chooses it.
//     A server at which no connection ends is assumed to reply. If it is idle, no connection counts as quick beside it.
//  2. Three quarters of the server's latest connections have failed alike. Either they got no reply (EjectedNoReplies),
//     or they ended quickly, with replies of one length that is not the baseline's (EjectedTooQuick).
//  3. These failures are recent. The more there are in a row, the longer they count.
//  4. The latest redirected connections have failed in the same way. There must be at least one.
//
// No timer holds an ejection. Each call of Add judges anew, and the ejection ends as soon as one of the four is untrue.

const (
	// A server is judged by its last minWindowConns connections, and by all of the last minWindowSpan.
	minWindowConns = 3
	minWindowSpan  = 400 * time.Millisecond
	// So few failures may be chance, so they count as evidence only for minEvidenceTime. Each further failure in a row
	// doubles that time. No sample counts for longer than maxWindow.
	minEvidenceTime = 2 * time.Second
	maxWindow       = time.Minute
	// If no connection ends at the other servers, monitors may be all that ends here. So the first failures must then
	// come within maxFirstSpan.
	maxFirstSpan = 5 * time.Second
	// reportLag is how long it takes until a peer's first connections show in the Stats that this host has of it.
	reportLag = 1500 * time.Millisecond
	// A connection is quick if the others' last durationRatio times as long. Once the server is ejected,
	// ejectedDurationRatio is enough, or one error that a busy host sends late would bring all clients back.
	durationRatio        = 10
	ejectedDurationRatio = 2
	// maxDuration caps the durations that are compared, since the ends of long connections may be missed.
	maxDuration = 8 * time.Second
	// minClientWait is how long a client must have waited before the lack of a reply is the server's fault.
	minClientWait = 250 * time.Millisecond
	// A server's Stats are those of its last statsSamples connections within maxWindow, and need minStatsSamples.
	statsSamples    = 16
	minStatsSamples = 3
	// maxSamples bounds each list of samples that an OutlierDetector keeps.
	maxSamples = 256
	// A UDP request counts as failed after replyTimeout, if the server has sent nothing to anybody for quietTime.
	replyTimeout = time.Second
	quietTime    = 10 * time.Second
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
	all sampleList
	// redirected has copies of the samples of redirected connections. They need their own list, since in the list of all
	// samples the host's own clients would crowd out the few trials.
	redirected sampleList
	lastAdd    time.Time // the time as of which the server is judged
	ejection   Ejection

	// baseline is what the server is compared with. It is zero if there is no other healthy server.
	baseline Stats
	// isDisputed says that the baseline is poolsStats, although some other servers have real Stats.
	isDisputed bool
	// pooledSince is since when some other host has had many connections but no Stats, as a server with connection pools
	// has. After reportLag, such hosts count with poolsStats.
	pooledSince time.Time

	isUDP     bool
	pending   sampleList // the UDP requests since the server's last reply to anybody
	lastReply time.Time
}

// A sampleList has a server's latest samples, oldest first.
type sampleList []timedSample

// A timedSample is a sample, and when it was added.
type timedSample struct {
	evidence.Sample
	added time.Time
}

// isAborted reports whether the client left before it could expect a reply, as health checks and port scans do.
func (s *timedSample) isAborted() bool {
	return s.Ended && s.Bytes == 0 && !s.ByServer && s.Duration < minClientWait
}

// Add adds the samples since the last call, and judges the server. Call it several times a second, also without any.
func (d *OutlierDetector) Add(samples []evidence.Sample, now time.Time) {
	for _, s := range samples {
		d.all = append(d.all, timedSample{Sample: s, added: now})
		if s.Redirected {
			d.redirected = append(d.redirected, timedSample{Sample: s, added: now})
		}
	}
	d.lastAdd = now
	d.all = d.trim(d.all)
	d.redirected = d.trim(d.redirected)
	d.ejection = d.judge()
}

// trim removes from a list the samples that are too many or too old.
func (d *OutlierDetector) trim(l sampleList) sampleList {
	excess := max(len(l)-maxSamples, 0)
	return slices.DeleteFunc(l[excess:], func(s timedSample) bool { return d.ageOf(s) > maxWindow })
}

func (d *OutlierDetector) ageOf(s timedSample) time.Duration { return d.lastAdd.Sub(s.added) }

// AddDatagrams is Add for a UDP service, whose firewall no handshake tests. Replies count as connections that
// were served, and requests as ones that were not, but only while the server is silent to all. So requests that
// deserve no reply cannot make a server look bad that has real clients.
func (d *OutlierDetector) AddDatagrams(samples []evidence.Sample, now time.Time) {
	d.isUDP = true
	var ends []evidence.Sample
	for _, s := range samples {
		isReply := s.Ended
		if isReply {
			d.pending = nil
			// A reply does not tell whether its flow was redirected. So each counts as a trial that has succeeded, and
			// ends an ejection.
			d.redirected = nil
			d.lastReply = now
			ends = append(ends, evidence.Sample{Ended: true, Duration: replyTimeout, Bytes: 1})
		} else if len(d.pending) < maxSamples {
			d.pending = append(d.pending, timedSample{Sample: s, added: now})
		}
	}
	isSilentToAll := now.Sub(d.lastReply) >= quietTime
	for isSilentToAll && len(d.pending) > 0 {
		if now.Sub(d.pending[0].added) < replyTimeout {
			break // this request and the later ones may still get a reply
		}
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
	oftenSendsNothing := quantile(ends, firstQuartile, bytesOf) == 0
	if oftenSendsNothing {
		return Stats{Duration: quantile(ends, firstQuartile, durationOf)}
	}
	answered := slices.DeleteFunc(ends, func(s evidence.Sample) bool { return s.Bytes == 0 })
	return Stats{
		Duration: quantile(answered, firstQuartile, durationOf),
		Bytes:    quantile(answered, lowerMedian, bytesOf),
	}
}

// durationOf returns a connection's duration for the Stats. It is never 0, which would mean that there are none.
func durationOf(s evidence.Sample) time.Duration {
	return min(max(s.Duration, time.Microsecond), maxDuration)
}

func bytesOf(s evidence.Sample) uint32 { return s.Bytes }

// The values of quantile's parts.
const (
	lowerMedian   = 2
	firstQuartile = 4
)

// quantile sorts a list by a property, divides it into equal parts, and returns the value at the end of the first. The
// list must not be empty.
func quantile[V cmp.Ordered](list []evidence.Sample, parts int, of func(evidence.Sample) V) V {
	values := make([]V, len(list))
	for i := range list {
		values[i] = of(list[i])
	}
	slices.Sort(values)
	return values[(len(values)-1)/parts]
}

// judge returns what is wrong with the server. It tests the four conditions at the top of this file in their order.
func (d *OutlierDetector) judge() Ejection {
	// If the others do not reply either, or there are none, nothing says how this kind of server should behave.
	if d.baseline.Bytes == 0 {
		return NotEjected
	}

	latest := d.latest(d.all, minWindowConns)
	if len(latest.ends) == 0 {
		return NotEjected
	}
	f := failure{
		reply: quantile(latest.ends, lowerMedian, bytesOf),
		// If the baseline is disputed, a quick reply counts as an error only if the server then closes the connection. The
		// other servers with Stats may fail alike, but all servers may also serve short requests besides their pools.
		mustClose: d.isDisputed,
	}
	switch d.ejection {
	case NotEjected:
		isBaselineAssumed := d.baseline.Bytes == unknownReply
		mayBeMonitors := d.lastAdd.Sub(latest.since) > maxFirstSpan
		if isBaselineAssumed && mayBeMonitors {
			return NotEjected
		}
		f.maxQuick = d.baseline.Duration / durationRatio
	case EjectedNoReplies, EjectedTooQuick:
		f.maxQuick = d.baseline.Duration / ejectedDurationRatio
	}
	// Errors are all alike. A server whose replies are like the others', or vary, is merely fast.
	repliesLikeOthers := isSimilar(f.reply, d.baseline.Bytes)
	if repliesLikeOthers || !latest.mostlyFails(f) {
		return NotEjected
	}

	if !d.isRecent(f) {
		return NotEjected
	}

	// An idle host may have no other clients than monitors, and these must not outweigh a trial that succeeds.
	latestRedirected := d.latest(d.redirected, 1)
	if !latestRedirected.mostlyFails(f) {
		return NotEjected
	}

	if f.reply == 0 {
		return EjectedNoReplies
	}
	return EjectedTooQuick
}

// A failure describes how a server's connections seem to fail.
type failure struct {
	reply     uint32        // the length of its error message, or 0 if it sends nothing
	maxQuick  time.Duration // a connection that ends sooner is quick
	mustClose bool          // an error counts only if the server has then closed the connection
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
// Three failures in a row count for 2 s after the last one, four for 4 s, and so on up to maxWindow.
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
	if a == 0 || b == 0 {
		return a == b
	}
	difference := max(a, b) - min(a, b)
	tolerance := 2 + b/64 // an error message may include a time or an ID
	return difference <= tolerance
}

// A window holds a server's latest connections.
type window struct {
	ends  []evidence.Sample // the connections that have ended, without the aborted ones
	begun int               // how many have begun, less the aborted ones; some may still be open
	since time.Time         // when its first sample was added
}

// latest returns the shortest window of a list that spans minWindowSpan and has n ends, or an empty one.
func (d *OutlierDetector) latest(l sampleList, n int) (w window) {
	isEjected := d.ejection != NotEjected
	for _, s := range slices.Backward(l) {
		isFresh := d.ageOf(s) < minWindowSpan
		// The samples of one call of Add have the same time, and a window has all of them or none.
		isFromEarlierCall := s.added.Before(w.since)
		if len(w.ends) >= n && !isFresh && isFromEarlierCall {
			break
		}
		switch {
		case s.isAborted():
			w.begun-- // its beginning must not count either
		case s.Ended:
			w.ends = append(w.ends, s.Sample)
		case isEjected && isFresh:
			// A connection that has only just begun may be about to fail. It may keep an ejection from beginning, but it
			// must not end one.
		default:
			w.begun++
		}
		w.since = s.added
	}
	if len(w.ends) < n {
		return window{}
	}
	return w
}

// mostlyFails reports whether three quarters of a window's connections have failed. For an empty window it is false.
func (w window) mostlyFails(f failure) bool {
	var failed, quick int
	for _, s := range w.ends {
		if f.matches(s) {
			failed++
		}
		if f.isQuick(s) {
			quick++
		}
	}
	// If a server fails at once, a connection that stays open speaks for it. If it hangs, all stay open for a while.
	total := len(w.ends)
	mostEndQuickly := 2*quick > total
	if mostEndQuickly {
		total = max(total, w.begun)
	}
	return failed > 0 && 4*failed >= 3*total
}

// unknownReply stands for the length of the replies of a server that has no Stats.
const unknownReply = math.MaxUint32

// These stand in for the Stats of a server at which no connection has ended lately.
var (
	// A server whose connections stay open, as in a database's pools. Beside it, a connection that ends within 25 ms is
	// quick. A longer time would take in young connections that a server closes when it reloads.
	poolsStats = Stats{Duration: durationRatio * 25 * time.Millisecond, Bytes: unknownReply}
	// A server that is idle, or has only just got its first clients. It is only assumed to reply. Beside it, no connection
	// is quick, so a server can be ejected only for sending nothing.
	idleStats = Stats{Bytes: unknownReply}
)

// CompareWith sets what the server is compared with from now on: a typical one of the other healthy servers. self is
// its host, and hosts are all of the service. Ejected servers count too, or one ejection would lead to the next.
func (d *OutlierDetector) CompareWith(self *Host, hosts []Host, now time.Time) {
	var known []Stats
	var pooled, idle int // the servers without Stats
	for i := range hosts {
		h := &hosts[i]
		if !h.isComparableWith(self) {
			continue
		}
		// The other server need not have more connections than this one. If this one is full, it falls behind only when
		// it is too late.
		hasManyConns := h.Conns > max(self.Conns/2, 1)
		switch {
		case h.Stats.Duration > 0:
			known = append(known, h.Stats)
		case d.isUDP:
			// Without Stats, nothing says that this kind of server replies at all.
		case hasManyConns:
			pooled++
		default:
			idle++
		}
	}
	hasRealStats := len(known) > 0

	// A peer that has only just got its clients also has many connections and no Stats, until its reports catch up.
	if pooled == 0 || d.pooledSince.IsZero() {
		d.pooledSince = now
	}
	if now.Sub(d.pooledSince) >= reportLag {
		known = append(known, slices.Repeat([]Stats{poolsStats}, pooled)...)
	}

	switch {
	case len(known) > 0:
		d.baseline = upperMedian(known)
	case pooled+idle > 0:
		d.baseline = idleStats
	default:
		d.baseline = Stats{}
	}
	d.isDisputed = hasRealStats && d.baseline == poolsStats
}

// isComparableWith reports whether a host has another healthy server, which should behave like that of self.
func (h *Host) isComparableWith(self *Host) bool {
	isHealthy := h.Check == CheckPasses && h.stateCause().Reason == None && h.healthCause().Reason == None
	hasSameRole := h.Backup == self.Backup // a backup may only serve an error page
	return h.ID != self.ID && isHealthy && hasSameRole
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
