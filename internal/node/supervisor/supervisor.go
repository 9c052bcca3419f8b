// Package supervisor does the work of a node.Node. It runs one router after the other, and lets the host serve alone while
// none can run. It keeps what outlasts a router: the specification, the peers' addresses, the drains and the inspector.
package supervisor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/controlplane"
	"github.com/carom-dpr/carom/internal/node/dialer"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/routine/callback"
	"github.com/carom-dpr/carom/internal/routine/panics"
	"github.com/carom-dpr/carom/loadinfo"
)

// errLeft is why a node has no router after Close.
var errLeft = fmt.Errorf("node: the node is closed: %w", net.ErrClosed)

// A Supervisor is the inside of a node.Node. Its methods may be called from several goroutines.
type Supervisor struct {
	inspector    *inspect.Inspector
	table        reports.Holder // has the reports of the latest router
	dialer       *dialer.Dialer
	machine      platform.Machine
	namespace    platform.Namespace
	peerNames    resolve.Cache  // has the addresses of the names in Peers, so that a new router needs no name server
	programCalls callback.Watch // tracks calls into the embedding program, so that Close notices a stuck one

	stopped    context.Context // done when Close was called, or a required router has failed; its cause says which
	stop       context.CancelCauseFunc
	goroutines panics.Group  // run the routers and the inspector until stopped is done
	awaited    chan struct{} // closed when they have ended, or are abandoned; read the next three only then

	isAbandoned bool  // a function of the program is stuck, so the next two must not be read
	failure     error // why a required router has ended by itself
	closeErr    error // from ending the router

	// changing is held while a router opens and while the configuration changes, so that no router misses a
	// change. Anybody may read the specification.
	changing     sync.Mutex
	spec         atomic.Pointer[spec.Spec]
	source       spec.Source   // has made the specification, and is asked again while that lacks an address
	reconfigured chan struct{} // signalled after each change
	hadRouter    atomic.Bool   // a router has been opened at least once
	wasBlocked   atomic.Bool   // another process has had the router or one of its ports at least once, or may be about to
	// isTUNTaken says that parts have been opened. The first ones close the program's TUN, even if their router never runs.
	isTUNTaken bool

	// The readers take no lock, so that they never wait for the loop.
	state    atomic.Pointer[nodeState]
	drains   atomic.Pointer[status.Drains] // They outlast the routers, and are immutable.
	draining sync.Mutex                    // held while the drains are checked, replaced and saved
}

// A nodeState has a node's router, or says why the host serves alone. It is immutable.
type nodeState struct {
	router *controlplane.Run
	alone  error
}

// Start opens a node's first router on a machine, or lets the host serve alone. It fails if the machine blames a setting, or if a
// required router does not open. The node owns the specification's TUN from now on, even after an error. The source
// must be the one that has made the first specification. The drains hold from the first packet and the first report.
func Start(m platform.Machine, first *spec.Spec, source spec.Source, drains status.Drains) (*Supervisor, error) {
	sp := new(*first)
	sp.ID = controlplane.InheritedID(m, first)
	s := &Supervisor{
		machine:      m,
		source:       source,
		awaited:      make(chan struct{}),
		reconfigured: make(chan struct{}, 1),
	}
	s.dialer = dialer.New(m.Dial, s.findDialPlan)
	s.state.Store(new(nodeState))
	s.drains.Store(&drains)
	s.inspector = inspect.New(sp.ID, s.programCalls.Logger(sp.Logger), s.findSource)
	sp.Logger = s.inspector.Log
	if sp.ID != first.ID {
		sp.Logger.Info("this host was renamed, and keeps its former name as its ID, so that its connections go on: "+
			"the new name counts after a reboot, or if it is set as the ID", "id", sp.ID, "hostname", first.ID)
	}
	s.spec.Store(sp)
	r, err := s.openFirstRouter() // on the caller's thread, which decides the network namespace
	if err != nil {
		// An error that names a field of the Config is a mistake, with two exceptions. A port that is in use may become
		// free. And with an error of FindObstacle, such as for a loopback address, the host can still serve alone.
		_, namesField := errors.AsType[*setting.Error](err)
		isMisconfigured := namesField && !platform.IsPortInUse(err) && sp.FindObstacle() == nil
		if sp.RequireRouter || isMisconfigured {
			s.closeTUN()
			return nil, err
		}
		s.serveAlone(err)
	}
	s.namespace = m.CurrentNamespace()
	s.stopped, s.stop = context.WithCancelCause(context.Background())
	s.startInspector()
	s.goroutines.Go(s.stopped, func() {
		defer s.inspector.LogConnections(first.Logger)()
		s.runRouters(r, err)
	})
	context.AfterFunc(s.stopped, s.awaitGoroutines)
	return s, nil
}

// CurrentRun returns the present router, or why the host serves alone. It never waits. The router may end at any time.
func (s *Supervisor) CurrentRun() (*controlplane.Run, error) {
	state := s.state.Load()
	return state.router, state.alone
}

// WaitReady polls until a router has a usable peer. It gives up at once if no router is expected, or if the node has stopped.
func (s *Supervisor) WaitReady(ctx context.Context) error {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, controlplane.FirstReportTimeout+controlplane.JoinPeriods*s.spec.Load().Period)
		defer cancel()
	}
	for {
		switch r, why := s.CurrentRun(); {
		case s.stopped.Err() != nil:
			return context.Cause(s.stopped)
		case r != nil && r.IsReady():
			return nil
		case r == nil && !s.willRetry():
			return why
		case r == nil && ctx.Err() != nil:
			return fmt.Errorf("%w (%w)", why, ctx.Err())
		case ctx.Err() != nil:
			return fmt.Errorf("node: no peer is usable: %s (%w)", r.ExplainUnready(), ctx.Err())
		}
		cadence.Sleep(ctx, pollInterval)
	}
}

// Reconfigure resolves the next specification in the node's network namespace, and keeps it for later routers. If a router
// runs, it must accept the specification first.
func (s *Supervisor) Reconfigure(source spec.Source) error {
	s.changing.Lock()
	defer s.changing.Unlock()
	if s.stopped.Err() != nil {
		return errLeft
	}
	return s.namespace.Do(func() error {
		sp, err := source(s.spec.Load())
		if err != nil {
			return err
		}
		if r, _ := s.CurrentRun(); r != nil {
			if err := r.Reconfigure(sp); err != nil && err != controlplane.ErrEnded {
				return err
			}
		}
		s.spec.Store(sp)
		s.source = source
		cadence.Signal(s.reconfigured)
		return nil
	})
}

// Drain replaces the drain of the whole host, and keeps those of single services.
func (s *Supervisor) Drain(what status.Drain) {
	_ = s.changeDrains(func(all *status.Drains) error {
		all.Drain = what
		return nil
	})
}

// changeDrains edits a copy of the drains, and returns when it holds. A router that this call does not see yet reads the
// drains before it starts its goroutines. A router that has begun to end ignores them.
func (s *Supervisor) changeDrains(change func(*status.Drains) error) error {
	err := func() error {
		s.draining.Lock()
		defer s.draining.Unlock()
		former := s.drains.Load()
		next := status.Drains{Drain: former.Drain, Services: make(map[string]status.Drain)}
		maps.Copy(next.Services, former.Services)
		err := change(&next)
		if err == nil {
			s.drains.Store(&next)
		}
		return err
	}()
	if r, _ := s.CurrentRun(); r != nil {
		r.FollowDrains()
	}
	return err
}

// ID returns this host's ID, which never changes.
func (s *Supervisor) ID() string { return s.spec.Load().ID }

// Table returns a load table that follows the node from one router to the next.
func (s *Supervisor) Table() loadinfo.Table { return &s.table }

// Dialer returns a dialer that follows the node from one router to the next.
func (s *Supervisor) Dialer() *dialer.Dialer { return s.dialer }

// findDialPlan returns the router's plan for a service, which is nil until it has made one. Without a router, the plan has
// this host at most.
func (s *Supervisor) findDialPlan(service string) *dialer.Plan {
	r, alone := s.CurrentRun()
	if r == nil {
		return dialer.PlanAlone(s.spec.Load(), service, alone)
	}
	return r.DialPlan(service)
}

// Wait blocks until ctx is done, or the node has stopped and its goroutines have ended. Its only error is the failure of a
// required router.
func (s *Supervisor) Wait(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-s.awaited:
		if s.isAbandoned {
			return nil // Close reports that the router is abandoned.
		}
		return s.failure
	}
}

// Close stops the node, and waits until its router has ended or is abandoned. Each call returns the same error.
func (s *Supervisor) Close() error {
	s.stop(errLeft)
	<-s.awaited
	if s.isAbandoned {
		return errAbandoned
	}
	return s.closeErr
}

// stuckLimit is how long Close waits for a call of one of the program's functions, such as a policy's Pick, before it
// abandons the router. It may take twice that time to notice such a call.
const stuckLimit = 1500 * time.Millisecond

var errAbandoned = errors.New("node: the router is abandoned, since a function of the program does not return, such as a " +
	"policy's Pick or the Logger: the router ends when that function returns, or with the process")

// awaitGoroutines waits for the goroutines of a node that is stopped. carom's own work grows with the flows, and has no
// time limit. Only a stuck function of the program ends the wait.
func (s *Supervisor) awaitGoroutines() {
	defer close(s.awaited)
	done := make(chan struct{})
	new(panics.Group).Go(s.stopped, func() { // Nobody waits for the group, since it may never end.
		defer close(done)
		s.goroutines.Wait()
		s.namespace.Close() // No reload uses it any more, since finish has waited for the last one.
	})
	s.isAbandoned = s.programCalls.Await(done, stuckLimit) != nil
}
