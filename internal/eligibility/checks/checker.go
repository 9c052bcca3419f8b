package checks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/internal/util/panics"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A target is a service to check.
type target struct {
	// Name is the service's name. Required.
	Name string
	// Check checks its server. Required.
	Check health.Check
	// Schedule says how often it is checked, and when the verdict changes.
	health.Schedule
	// FastInterval, if it is set, replaces Interval after a healthy server has failed a check, like HAProxy's fastinter.
	FastInterval time.Duration
}

const (
	defaultInterval = time.Second
	defaultFall     = 3
	defaultRise     = 2
)

// A checker checks services. Do not change its fields while Run runs.
type checker struct {
	// Services lists what to check.
	Services []target
	// Report is called with a service's first verdict, and whenever healthy or slow changes. A healthy service
	// is slow if its last check timed out. An unhealthy one is slow if all its failures were timeouts, so it
	// may merely be busy. Several goroutines call Report, but only one at a time for each service. Required.
	Report func(service string, healthy, slow bool)
	// Logger gets each change with its reason; nil means slog.Default. A verdict that an earlier Run has
	// logged is not logged again.
	Logger *slog.Logger

	logged map[string]*verdict // the last one of each service
}

// Run checks until the context is done, even if there is nothing to check. No goroutine outlives it.
func (c *checker) Run(ctx context.Context) {
	var watching panics.Group
	logged := make(map[string]*verdict, len(c.Services))
	for _, s := range c.Services {
		setDefault(&s.Interval, defaultInterval)
		setDefault(&s.Timeout, s.Interval/2)
		setDefault(&s.Fall, defaultFall)
		setDefault(&s.Rise, defaultRise)
		last := cmp.Or(c.logged[s.Name], new(verdict))
		logged[s.Name] = last
		watching.Go(ctx, func() { c.checkLoop(ctx, s, last) })
	}
	c.logged = logged
	<-ctx.Done()
	watching.Wait()
}

func setDefault[T ~int | ~int64](field *T, def T) {
	if *field <= 0 {
		*field = def
	}
}

// checkLoop checks one service until the context is done.
func (c *checker) checkLoop(ctx context.Context, s target, logged *verdict) {
	logger := c.Logger
	if logger == nil {
		logger = slog.Default()
	}
	v := verdict{fall: s.Fall, rise: s.Rise}
	var pacer cadence.Pacer
	timer := time.NewTimer(0)
	defer timer.Stop()
	for verdictSince := time.Now(); ; {
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
		began := time.Now()
		err := s.checkOnce(ctx)
		if ctx.Err() != nil {
			return // the check was interrupted
		}
		wasSlow := v.isSlow()
		changed := v.add(err == nil)
		v.recordFailure(err)
		if changed || v.isSlow() != wasSlow {
			c.Report(s.Name, v.healthy, v.isSlow())
		}
		if changed {
			verdictSince = began
		}
		mayBeStarting := !logged.known && !v.healthy && began.Sub(verdictSince) < s.Interval*9/10 // a server often starts just after its router
		if !mayBeStarting && v.healthy == (err == nil) && (!logged.known || logged.healthy != v.healthy) {
			*logged = v
			if v.healthy {
				logger.Info("the server responds", "service", s.Name)
			} else {
				logger.Warn("the server does not respond", "service", s.Name, "err", err)
			}
		}
		pause := cadence.Next(time.Now(), s.Interval)
		switch {
		case err == nil:
		case v.healthy && s.FastInterval > 0:
			pause = s.FastInterval
		case !v.healthy && !v.timedOut: // a server that times out may be overloaded
			// Most outages are restarts, whose clients return at once and then stay wherever they land. So an outage
			// is prolonged by an eighth at most, unless the checks are costly.
			pause = min(pause, max(time.Since(verdictSince)/8, time.Until(pacer.Done(began, s.Interval))))
		}
		timer.Reset(pause)
	}
}

// checkOnce makes one check, within its timeout.
func (s *target) checkOnce(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	err := s.Check(ctx)
	deadline, _ := ctx.Deadline()
	switch {
	case ctx.Err() == nil && time.Now().Before(deadline): // a socket's deadline may pass before the context's
		return err
	case err == nil: // a response that comes too late does not count
		return context.DeadlineExceeded
	case isTimeout(err):
		return err
	}
	return fmt.Errorf("%w: %w", context.DeadlineExceeded, err) // such as a program that was killed
}

func isTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded)
}

// verdict is the conclusion from several results in a row.
type verdict struct {
	fall, rise int
	known      bool // false until the first result
	healthy    bool
	contrary   int // results in a row that contradict it

	timedOut    bool // the last check did
	hardFailure bool // a check has failed in another way since the service was last healthy and passed one
}

// recordFailure records how the check that was just added has failed, if it has.
func (v *verdict) recordFailure(err error) {
	v.timedOut = isTimeout(err)
	switch {
	case err == nil && v.healthy:
		v.hardFailure = false
	case err != nil && !v.timedOut:
		v.hardFailure = true
	}
}

// isSlow reports whether timeouts are all that is wrong.
func (v *verdict) isSlow() bool {
	return v.known && !v.hardFailure && (v.timedOut || !v.healthy)
}

// add adds a result and reports whether the verdict is new.
func (v *verdict) add(ok bool) (changed bool) {
	if !v.known {
		v.known, v.healthy = true, ok
		return true
	}
	if ok == v.healthy {
		v.contrary = 0
		return false
	}
	v.contrary++
	needed := v.fall
	if ok {
		needed = v.rise
	}
	if v.contrary < needed {
		return false
	}
	v.healthy, v.contrary = ok, 0
	return true
}
