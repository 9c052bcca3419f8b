// Package health checks whether a host's own servers respond.
//
// Each host checks its own services and reports the result. Peers send no new connections to a service that
// its host reports as unhealthy. A [Checker] checks each service periodically. Like HAProxy's rise and fall,
// it changes its verdict only after several equal results in a row, so one lost packet does not make a
// service unhealthy:
//
//	c := health.Checker{Services: []health.Target{
//		{Name: "www", Check: health.HTTP("http://127.0.0.1:80/healthz", health.HTTPOptions{})},
//		{Name: "db", Check: health.TCP("127.0.0.1:5432")},
//	}, Report: table.SetHealth}
//	err := c.Run(ctx)
package health

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
)

// A Check probes a server once. It returns nil if the server responds correctly, and must return when the
// context is done. It is called again only after it has returned.
type Check func(ctx context.Context) error

// TCP returns a check that connects to an address, such as 127.0.0.1:80, and closes the
// connection.
func TCP(addr string) Check {
	return func(ctx context.Context) error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	}
}

// TLS returns a check that connects to an address, completes a TLS handshake, and closes the
// connection. A nil configuration verifies the certificate as package tls does by default.
func TLS(addr string, config *tls.Config) Check {
	return func(ctx context.Context) error {
		conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", addr)
		if err != nil {
			return err
		}
		_ = conn.Close() // the server may have hung up already
		return nil
	}
}

// maxBody is how much of a response is read, in bytes.
const maxBody = 64 << 10

// HTTPOptions are the details of an HTTP check. Zero fields take the defaults stated.
type HTTPOptions struct {
	// Statuses are those of a healthy server. The default is 200 to 399.
	Statuses []int
	// Host is the Host header. The default is the URL's.
	Host string
	// TLS is for a URL with https. Nil verifies the certificate as package tls does by default.
	TLS *tls.Config
}

// HTTP returns a check that requests a URL with GET, each time on a new connection, as a new
// client would. Redirects are not followed. It keeps the options, so do not change them.
func HTTP(url string, o HTTPOptions) Check {
	client := &http.Client{
		Transport:     &http.Transport{DisableKeepAlives: true, TLSClientConfig: o.TLS},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return func(ctx context.Context) error {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return err
		}
		req.Host = cmp.Or(o.Host, req.Host)
		req.Header.Set("User-Agent", "carom-health")
		resp, err := client.Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if _, err := io.Copy(io.Discard, io.LimitReader(resp.Body, maxBody)); err != nil {
			return err
		}
		ok := resp.StatusCode >= 200 && resp.StatusCode <= 399
		if len(o.Statuses) > 0 {
			ok = slices.Contains(o.Statuses, resp.StatusCode)
		}
		if !ok {
			return fmt.Errorf("status %s", resp.Status)
		}
		return nil
	}
}

// A Target is a service to check.
type Target struct {
	// Name is the service's name. Required.
	Name string
	// Check checks its server. Required.
	Check Check
	// Schedule says how often it is checked, and when the verdict changes.
	Schedule
}

// A Schedule says how often a server is checked, and when the verdict changes. Fields that are
// not positive take the defaults stated.
type Schedule struct {
	// Interval is the time from the end of a check to the next, give or take a tenth; 0 means 1 s.
	Interval time.Duration
	// Timeout limits each check; 0 means half the interval.
	Timeout time.Duration
	// Fall is how many checks in a row must fail before the service is unhealthy, Rise how
	// many must succeed before it is healthy again; 0 means 3 and 2. The very first check
	// decides at once.
	Fall, Rise int
}

const (
	defaultInterval = time.Second
	defaultFall     = 3
	defaultRise     = 2
)

// A Checker checks services. Do not change its fields while Run runs.
type Checker struct {
	// Services lists what to check.
	Services []Target
	// Report is called with a service's first verdict, and whenever healthy or slow changes. A healthy service
	// is slow if its last check timed out. An unhealthy one is slow if all its failures were timeouts, so it
	// may merely be busy. Several goroutines call Report, but only one at a time for each service. The method
	// SetHealth of a loadinfo.Table fits. Required.
	Report func(service string, healthy, slow bool)
	// Logger gets each change with its reason; nil means slog.Default. A verdict that an earlier Run has
	// logged is not logged again.
	Logger *slog.Logger

	logged map[string]*verdict // the last one of each service
}

// Run checks until the context is done, and then returns nil, even if there is nothing to
// check. If a field is invalid it returns at once, with an error that names the field. No
// goroutine outlives it.
func (c *Checker) Run(ctx context.Context) error {
	services, err := c.targetsWithDefaults()
	if err != nil {
		return err
	}
	var watching sync.WaitGroup
	logged := make(map[string]*verdict, len(services))
	for _, s := range services {
		last := cmp.Or(c.logged[s.Name], new(verdict))
		logged[s.Name] = last
		watching.Go(func() { c.checkLoop(ctx, s, last) })
	}
	c.logged = logged
	<-ctx.Done()
	watching.Wait()
	return nil
}

// targetsWithDefaults returns the services with their defaults.
func (c *Checker) targetsWithDefaults() ([]Target, error) {
	if c.Report == nil {
		return nil, errors.New("health: Checker.Report is nil: want a function such as the SetHealth of a loadinfo.Table")
	}
	names := map[string]bool{}
	var list []Target
	for _, s := range c.Services {
		setDefault(&s.Interval, defaultInterval)
		setDefault(&s.Timeout, s.Interval/2)
		setDefault(&s.Fall, defaultFall)
		setDefault(&s.Rise, defaultRise)
		switch {
		case s.Name == "":
			return nil, errors.New("health: Checker.Services: a service without a Name")
		case names[s.Name]:
			return nil, fmt.Errorf("health: Checker.Services: %q appears twice", s.Name)
		case s.Check == nil:
			return nil, fmt.Errorf("health: Check of service %q is nil", s.Name)
		}
		names[s.Name] = true
		list = append(list, s)
	}
	return list, nil
}

func setDefault[T ~int | ~int64](field *T, def T) {
	if *field <= 0 {
		*field = def
	}
}

// checkLoop checks one service until the context is done.
func (c *Checker) checkLoop(ctx context.Context, s Target, logged *verdict) {
	logger := c.Logger
	if logger == nil {
		logger = slog.Default()
	}
	v := verdict{fall: s.Fall, rise: s.Rise}
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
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
		if !logged.known || logged.healthy != v.healthy {
			*logged = v
			if v.healthy {
				logger.Info("the server responds", "service", s.Name)
			} else {
				logger.Warn("the server does not respond", "service", s.Name, "err", err)
			}
		}
		timer.Reset(cadence.Next(time.Now(), s.Interval))
	}
}

// checkOnce makes one check, within its timeout.
func (s *Target) checkOnce(ctx context.Context) error {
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
