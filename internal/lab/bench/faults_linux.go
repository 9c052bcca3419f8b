package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

const (
	// newPerSecond is the number of new connections per second. Each must get its response within newLimit. Clients
	// retransmit a SYN after 1 and 3 s, so a connection fails if its first two SYNs get lost.
	newPerSecond = 40
	newLimit     = 3 * time.Second
	// progressLimit is how long a connection may take to continue after an event, and finishLimit how long
	// it may take to close.
	progressLimit = 45 * time.Second
	finishLimit   = time.Minute
)

// eventNames lists the names that -events takes.
func eventNames() string {
	var names []string
	for _, e := range events {
		names = append(names, e.name)
	}
	return strings.Join(names, ", ")
}

// selectEvents returns the events in the list. If it is empty, it returns all, or the short ones.
func selectEvents(list string, short bool) (chosen []event, err error) {
	for _, e := range events {
		if listIncludes(list, e.name) && (list != "" || !short || e.short) {
			chosen = append(chosen, e)
		}
	}
	for name := range strings.SplitSeq(list, ",") {
		if list != "" && !slices.ContainsFunc(chosen, func(e event) bool { return listIncludes(name, e.name) }) {
			return nil, fmt.Errorf("there is no event %q: choose from %s", name, eventNames())
		}
	}
	return chosen, nil
}

func runFaults(ctx context.Context, o *options) (*report, error) {
	if err := lab.Available(); err != nil {
		return nil, err
	}
	chosen, err := selectEvents(o.events, o.short)
	if err != nil {
		return nil, err
	}
	connections, after := 500, 15*time.Second
	if o.short {
		connections, after = 60, 2*time.Second
	}
	if o.connections > 0 {
		connections = o.connections
	}
	r := newReport("faults")
	r.Notes = append(r.Notes, fmt.Sprintf("%d long connections and %d new ones a second in each event, and for %v s after it.", connections, newPerSecond, after.Seconds()))
	r.Notes = append(r.Notes, fmt.Sprintf("Four of five UDP sessions pause for at least %v s, from just before the event.", o.pause.Seconds()))
	if o.parked > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf("%d parked connections, which are silent during the event, and exchange data after it.", o.parked))
	}
	parallel := max(o.parallel, 1)
	if o.short && o.parallel == 0 {
		parallel = len(chosen)
	}
	if parallel > 1 {
		r.Notes = append(r.Notes, fmt.Sprintf("Up to %d events at a time, on the same cores.", parallel))
	}
	r.addFaults(chosen, parallel, func(e *event) (*faultResult, error) { return e.measure(ctx, o, connections, after) })
	return r, ctx.Err()
}

// addFaults measures up to parallel events at a time, and adds the results in the order of the list.
func (r *report) addFaults(list []event, parallel int, measure func(*event) (*faultResult, error)) {
	results, errs := make([]*faultResult, len(list)), make([]error, len(list))
	slots := make(chan struct{}, parallel)
	var running sync.WaitGroup
	for i := range list {
		slots <- struct{}{}
		running.Go(func() {
			results[i], errs[i] = measure(&list[i])
			<-slots
		})
	}
	running.Wait()
	for i, err := range errs {
		if err != nil {
			r.Failures = append(r.Failures, fmt.Sprintf("%s: %v", list[i].name, err))
		} else {
			r.Faults = append(r.Faults, *results[i])
		}
	}
}

// measure creates a cluster and runs the event on it.
func (e *event) measure(ctx context.Context, o *options, connections int, after time.Duration) (f *faultResult, err error) {
	c, err := newFaultCluster(ctx, o, e)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	if err := c.openParked(e); err != nil {
		return nil, err
	}
	if err := c.openSessions(connections); err != nil {
		return nil, err
	}
	// These come last, so that their pauses begin just before the event.
	if err := c.openUDPSessions(min(connections, maxUDPSessions)); err != nil {
		return nil, err
	}
	pausesEnd := time.Now().Add(o.pause)
	if err := c.Sleep(time.Second); err != nil {
		return nil, err
	}
	f = &faultResult{Event: e.name + ": " + e.description}
	probeCtx, stopProbing := context.WithCancel(ctx)
	defer stopProbing()
	var probing sync.WaitGroup
	probing.Go(func() { c.probeNewConnections(probeCtx, f) })
	start := time.Now()
	err = e.do(c)
	close(c.udpSchedule.eventOver)
	if err == nil {
		over := time.Now()
		// TCP's next retry may take as long as the interruption did.
		err = errors.Join(c.Sleep(after), c.awaitProgress(over, over.Add(over.Sub(start)+progressLimit)), c.Check())
	}
	stopProbing()
	probing.Wait()
	if err != nil {
		return nil, err
	}
	c.finishSessions(finishLimit)
	parked, err := c.checkParked()
	if err != nil {
		return nil, err
	}
	f.Parked = len(parked)
	errs := f.countSessions(slices.Concat(c.sessions, parked))
	logProgress("%s: errors of connections %v", e.name, errs)
	// The servers of broken connections may still count them. The UDP sessions go on meanwhile, so that their
	// pauses cost little extra time.
	if f.Broken+f.Hung == 0 {
		ended := time.Now()
		err = c.checkRecovery()
		logProgress("%s: checked the recovery in %.0f s, error %v", e.name, time.Since(ended).Seconds(), err)
	}
	finishUDPSessions(c.udpClients, c.udpSchedule, max(time.Until(pausesEnd), 0)+progressLimit)
	losses := f.countUDPSessions(c.udpClients)
	if e.forbidsTakeover {
		err = errors.Join(err, c.checkNoTakeover())
	}
	f.Met = f.meetsTarget(e.permanent)
	if !f.Met {
		for i, router := range c.Routers {
			logProgress("%s: the log of the last router on h%d:\n%s", e.name, i+1, router.Output())
		}
	}
	for _, pattern := range slices.Sorted(maps.Keys(losses)) {
		logProgress("%s: lost %d UDP sessions (%s): %s", e.name, len(losses[pattern]), pattern, strings.Join(losses[pattern], "; "))
	}
	logProgress("%s: %+v", e.name, *f)
	return f, errors.Join(err, c.Check())
}

// openSessions starts n sessions, equally many of each kind.
func (c *faultCluster) openSessions(n int) error {
	for i := range n {
		s, err := dialSession(c.Context(), c.client, c.frontendFor(i), sessionKinds[i%len(sessionKinds)])
		if err != nil {
			return err
		}
		c.sessions = append(c.sessions, s)
		ctx, stop := context.WithCancel(context.Background())
		s.stop = stop
		c.running.Go(func() { s.run(ctx) })
	}
	return nil
}

// openParked opens the parked connections, which dial the same addresses as the sessions.
func (c *faultCluster) openParked(e *event) (err error) {
	role := parkingRole{Command: cmdQuietEcho}
	if e.deploys {
		role.Deployed = serverName(0)
	}
	for i := range c.o.parked {
		role.To = append(role.To, c.frontendFor(i))
	}
	c.parkers, err = c.park(role)
	return err
}

// checkParked lets each parked connection exchange data, and returns them as sessions that have ended.
func (c *faultCluster) checkParked() (ended []*session, err error) {
	results, err := c.collectParked()
	if err != nil {
		return nil, err
	}
	redirected := 0
	for _, r := range results {
		s := &session{cmd: cmdQuietEcho, server: r.Server, err: r.err()}
		for _, isLost := range c.parkedLosses {
			if isLost(r.Server, r.Frontend) {
				s.lostAt = time.Now()
			}
		}
		ended = append(ended, s)
		if r.Server != serverName(slices.Index(c.frontends, r.Frontend)) {
			redirected++
		}
	}
	if redirected < c.o.parked/3 {
		return nil, fmt.Errorf("only %d of %d parked connections were redirected, so they prove too little", redirected, c.o.parked)
	}
	return ended, nil
}

// collectParked lets one process after the other check its parked connections, and returns the results. Together they
// would flood the routers, which would then lose the SYNs of clients that are still dialling again after a deploy.
func (c *faultCluster) collectParked() (all []parkedResult, err error) {
	for _, parker := range c.parkers {
		if err := parker.Signal(syscall.SIGUSR1); err != nil {
			return nil, err
		}
		var results []parkedResult
		if err := c.Await(progressLimit+finishLimit, func() error {
			if !parker.LastReport(&results) {
				return errors.New("the check of the parked connections has not ended")
			}
			return nil
		}); err != nil {
			return nil, err
		}
		all = append(all, results...)
	}
	return all, nil
}

// awaitProgress waits until each session has transferred data after the event, or has ended. Sessions of dead
// hosts must end. Sessions that have done neither by the deadline are stuck.
func (c *faultCluster) awaitProgress(over, deadline time.Time) error {
	for {
		stuck := 0
		for _, s := range c.sessions {
			s.stuck = !s.hasRecovered(over)
			if s.stuck {
				stuck++
			}
		}
		if stuck == 0 || time.Now().After(deadline) {
			return nil
		}
		if err := c.Sleep(pacePeriod); err != nil {
			return err
		}
	}
}

func (s *session) hasRecovered(over time.Time) bool {
	select {
	case <-s.ended:
		return true
	default:
		return s.lostAt.IsZero() && s.hasProgressedSince(over)
	}
}

// finishSessions closes the sessions and waits for them, at most for limit. It does not wait for stuck ones.
func (c *faultCluster) finishSessions(limit time.Duration) {
	c.setDeadlines(time.Now().Add(limit))
	defer context.AfterFunc(c.Context(), func() { c.setDeadlines(time.Now()) })()
	for _, s := range c.sessions {
		s.stop()
	}
	c.running.Wait()
}

func (c *faultCluster) setDeadlines(at time.Time) {
	for _, s := range c.sessions {
		if s.stuck {
			s.conn.SetDeadline(time.Now())
		} else {
			s.conn.SetDeadline(at)
		}
	}
}

// probeNewConnections opens new connections with one request each, until ctx is done.
func (c *faultCluster) probeNewConnections(ctx context.Context, f *faultResult) {
	tick := time.NewTicker(time.Second / newPerSecond)
	defer tick.Stop()
	var mu sync.Mutex
	var probing sync.WaitGroup
	defer probing.Wait()
	begun := time.Now()
	for i := 0; ; i++ {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		probing.Go(func() {
			start := time.Now()
			_, err := c.callServer(c.client, c.frontendFor(i), cmdName, 1)
			took := time.Since(start)
			mu.Lock()
			defer mu.Unlock()
			if err != nil || took > newLimit {
				f.Failed++
				f.LastFailed = max(f.LastFailed, start.Sub(begun).Seconds())
			} else {
				f.Slowest = max(f.Slowest, took.Seconds())
			}
		})
	}
}

// countSessions counts the results of the sessions, and returns how often each error occurred. Sessions of dead
// hosts, and those that cross a cut, must be reset.
func (f *faultResult) countSessions(sessions []*session) map[string]int {
	errs := map[string]int{}
	for _, s := range sessions {
		isLost := !s.lostAt.IsZero()
		if !isLost {
			f.Gap = max(f.Gap, s.gap.Seconds())
		}
		switch {
		case s.stuck || s.err != nil && isTimeout(s.err):
			f.Hung++
		case isLost && (errors.Is(s.err, syscall.ECONNRESET) || errors.Is(s.err, syscall.EPIPE)):
			f.Reset++
			f.LastReset = max(f.LastReset, s.last.Sub(s.lostAt).Seconds())
		case s.err != nil:
			f.Broken++
		}
		if s.err != nil {
			errs[fmt.Sprintf("%q of %q: %v", s.cmd, s.server, rootCause(s.err))]++
		}
	}
	return errs
}

// rootCause returns the innermost error, which has no port numbers.
func rootCause(err error) error {
	for inner := err; inner != nil; inner = errors.Unwrap(inner) {
		err = inner
	}
	return err
}
