package supervisor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/carom-dpr/carom/internal/node/controlplane"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/routine/panics"
)

const (
	// pollInterval is how often a node checks a condition that it waits for.
	pollInterval = 25 * time.Millisecond
	// addrInterval is how often a node looks for an address while it has none.
	addrInterval = time.Second
	// The pause between two attempts at a router doubles from minPause to maxPause, since each loads the datapath.
	minPause = 250 * time.Millisecond
	maxPause = 30 * time.Second
)

// runRouters runs one router after the other, and lets the host serve alone between them, until the node is closed.
// With Config.RequireRouter, the first failure of a router stops the node instead. r and err are the result of the
// first attempt to open a router.
func (s *Supervisor) runRouters(r *controlplane.Run, err error) {
	defer s.finish()
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		if r != nil {
			began := time.Now()
			err = s.run(r)
			if err == nil {
				return
			}
			if s.spec.Load().RequireRouter {
				s.failure = err
				s.stop(err)
				return
			}
			if time.Since(began) > maxPause {
				pause = minPause
			}
			err = fmt.Errorf("the router has failed: %w", err)
		}
		s.serveAlone(err)
		r, err = s.reopenRouter(err, pause)
		if err == errLeft {
			return
		}
	}
}

// finish releases what the node has kept for its next router.
func (s *Supervisor) finish() {
	s.changing.Lock()
	defer s.changing.Unlock()
	s.setRouter(nil, errLeft)
	s.closeTUN()
}

// closeTUN closes the program's TUN, unless the parts of a router have taken it.
func (s *Supervisor) closeTUN() {
	if tun := s.spec.Load().TUN; tun != nil && !s.isTUNTaken {
		tun.Close()
	}
}

// openFirstRouter is openRouter for a node that starts. Only a required router may delay the program.
func (s *Supervisor) openFirstRouter() (*controlplane.Run, error) {
	isRequired := s.spec.Load().RequireRouter
	if s.mayCommandReturn() {
		if !isRequired {
			return nil, errCommandMayReturn
		}
		s.awaitCommand(context.Background())
	}
	r, err := s.openRouter()
	if !errors.Is(err, platform.ErrRouterRunning) {
		return r, err
	}
	if isRequired && s.awaitDyingRouter() {
		return s.openRouter()
	}
	if !isRequired && s.isCommandRunning() {
		err = errCommandHasRouter
	}
	return nil, err
}

// openRouter opens a router and makes it the node's, but does not run it. If this host's address was not found before,
// it first looks again, and keeps the result.
func (s *Supervisor) openRouter() (*controlplane.Run, error) {
	s.changing.Lock()
	defer s.changing.Unlock()
	if old := s.spec.Load(); old.AddrErr != nil {
		next, err := s.source(old)
		if err != nil {
			return nil, err
		}
		s.spec.Store(next)
	}
	sp := *s.spec.Load()
	if err := sp.FindObstacle(); err != nil {
		return nil, err
	}
	if s.isTUNTaken {
		sp.TUN = nil // The machine then opens one of its own.
	}
	parts, err := s.machine.OpenParts(&sp, &s.peerNames)
	if err != nil {
		return nil, err
	}
	s.isTUNTaken = true
	owner := controlplane.Owner{Inspector: s.inspector, ProgramCalls: &s.programCalls, Drains: &s.drains, PeerNames: &s.peerNames, Dialer: s.dialer}
	r, err := controlplane.New(&sp, parts, owner)
	if err == nil {
		s.hadRouter.Store(true)
		s.setRouter(r, nil)
	}
	return r, err
}

// awaitDyingRouter waits up to two seconds for another process's router to end, and reports whether it has.
// After "kill -9" has returned, the kernel still takes a while to close that process's TUN and sockets.
func (s *Supervisor) awaitDyingRouter() bool {
	const attempts = 2 * time.Second / minPause
	for range attempts {
		isGone := !s.machine.IsRouterRunning()
		time.Sleep(minPause) // the sockets may close after the TUN
		if isGone {
			return true
		}
	}
	return false
}

// willRetry reports whether the node expects to get a router without a change of the configuration. That is so if this
// node has had a router before, or has ever found that another process has the router or one of its ports. A later
// failure may pass, so it does not end that expectation. A missing address does not count, although reopenRouter keeps
// looking for one. A node that has seen the command's router never tries again.
func (s *Supervisor) willRetry() bool {
	_, why := s.CurrentRun()
	return why != errCommandHasRouter && (s.hadRouter.Load() || s.wasBlocked.Load())
}

// reopenRouter waits until the reason why there is no router may be gone, and tries again. It returns errLeft
// if the node is closed first.
func (s *Supervisor) reopenRouter(why error, pause time.Duration) (r *controlplane.Run, err error) {
	err = s.namespace.Do(func() (err error) {
		switch {
		case why == errCommandHasRouter:
			<-s.stopped.Done()
		case why == errCommandMayReturn:
			s.awaitCommand(s.stopped)
		case errors.Is(why, platform.ErrRouterRunning):
			s.awaitOtherRouter()
		case s.spec.Load().AddrErr != nil:
			cadence.Sleep(s.stopped, addrInterval)
		case s.hadRouter.Load():
			cadence.Sleep(s.stopped, pause)
		default:
			var isDue <-chan time.Time
			if s.willRetry() {
				isDue = time.After(pause)
			}
			select {
			case <-isDue:
			case <-s.reconfigured:
			case <-s.stopped.Done():
			}
		}
		if s.stopped.Err() != nil {
			return errLeft
		}
		if s.isCommandRunning() {
			return errCommandHasRouter
		}
		r, err = s.openRouter()
		if err == nil {
			s.spec.Load().Logger.Info("this program has now started its router")
		}
		return err
	})
	if r == nil && s.stopped.Err() != nil {
		return nil, errLeft
	}
	return r, err
}

// awaitOtherRouter waits until another program's router has ended or turns out to be the command's, or this node is closed.
func (s *Supervisor) awaitOtherRouter() {
	for cadence.Sleep(s.stopped, pollInterval) {
		if !s.machine.IsRouterRunning() || s.isCommandRunning() {
			return
		}
	}
}

// run runs a router until the node is closed. It returns an error only if the router fails before that, or panics. An
// error from an orderly close goes to s.closeErr instead.
func (s *Supervisor) run(r *controlplane.Run) error {
	running, end := panics.WithCancel(context.Background())
	var work panics.Group
	var failure, closeErr error
	work.Go(running, func() {
		closeErr = r.Execute(running, s.stopped.Done())
		hasEndedByItself := running.Err() == nil && s.stopped.Err() == nil
		if hasEndedByItself {
			failure = closeErr
		}
		end(nil)
	})
	<-running.Done()
	if panics.Caught(running) != nil {
		s.setRouter(nil, controlplane.ErrPanicked) // the program's calls must not wait for a lock that the panic has left held
	}
	if err := work.Finish(panicTimeout); err != nil {
		// The kernel has been serving new connections since the heartbeat stopped. The next router needs the devices.
		var closing panics.Group
		closing.Go(running, func() { _ = r.CloseParts() })
		_ = closing.Finish(panicTimeout)
		return err
	}
	if failure == nil {
		s.closeErr = closeErr
	}
	return failure
}

// panicTimeout is how long a router may take to end after a panic. It is longer than an orderly end can take.
const panicTimeout = 10 * time.Second

// serveAlone records why there is no router, and logs that unless the reason is the same as before.
func (s *Supervisor) serveAlone(why error) {
	if errors.Is(why, platform.ErrRouterRunning) || platform.IsPortInUse(why) || why == errCommandMayReturn {
		s.wasBlocked.Store(true)
	}
	if _, was := s.CurrentRun(); was != nil && was.Error() == why.Error() {
		return
	}
	s.setRouter(nil, why)
	level := slog.LevelWarn
	text := "connections are not shared with the peers: this host serves all its own clients"
	switch {
	case why == errCommandHasRouter:
		text = "this program serves without a router until it is restarted"
	case why == errCommandMayReturn:
		level = slog.LevelInfo
		text = "this program starts its router in a few seconds, unless the carom command does"
	case errors.Is(why, platform.ErrRouterRunning):
		level = slog.LevelInfo // An upgrade often starts the new program before the old one ends.
		text = "this program serves without a router, and starts its own when the other one ends"
	case platform.IsPortInUse(why):
		text = "this program serves without a router, and starts one when its ports are free"
	case s.hadRouter.Load():
		text += ", until the router has started again"
	}
	s.spec.Load().Logger.Log(context.Background(), level, text, "why", why)
}

// setRouter makes r the node's router, or records why it has none.
func (s *Supervisor) setRouter(r *controlplane.Run, why error) {
	if r != nil {
		s.table.Replace(r.Table())
	}
	s.state.Store(&nodeState{router: r, alone: why})
}
