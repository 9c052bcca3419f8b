package controlplane

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/spec/spectest"
	"github.com/carom-dpr/carom/internal/node/wiring"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/callback"
)

// A ManualRun is one run of a host's router, for tests that decide themselves when it runs. While it does not, they may call
// its loop.
type ManualRun struct {
	*Run
	loop *loop
}

func newOwner() Owner {
	var none atomic.Pointer[status.Drains]
	none.Store(new(status.Drains))
	return Owner{ProgramCalls: new(callback.Watch), Drains: &none, PeerNames: new(resolve.Cache)}
}

// NewRun returns a router on the parts, which has yet to run.
func NewRun(given spec.Spec, parts platform.Parts) (*ManualRun, error) {
	c, l, err := assemble(spectest.Complete(given), parts, newOwner())
	return &ManualRun{Run: c, loop: l}, err
}

// Execute runs the router until ctx is done, or a part fails.
func (c *ManualRun) Execute(ctx context.Context) error { return c.Run.Execute(ctx, nil) }

// A replaceableSystem lets a test exchange the double under a router, all of whose parts have got it already.
type replaceableSystem struct{ datapathtest.System }

// useSystem replaces the datapath and the network of a stub's router.
func (c *ManualRun) useSystem(s datapathtest.System) {
	c.parts.Datapath.(*replaceableSystem).System = s
}

// drain changes the drains of a router that does not run.
func (c *ManualRun) drain(next status.Drains) {
	c.loop.owner.Drains.(*atomic.Pointer[status.Drains]).Store(&next)
	c.loop.followDrains()
}

// DrainUnnoticed changes the drains, and sends no command.
func (c *ManualRun) DrainUnnoticed(what status.Drain) {
	c.loop.owner.Drains.(*atomic.Pointer[status.Drains]).Store(&status.Drains{Drain: what})
}

// DelayLoop lets the loop's goroutine begin late, as on a busy machine.
func (c *ManualRun) DelayLoop(d time.Duration) {
	run := c.runLoop
	c.runLoop = func(ctx context.Context, workersEnded <-chan struct{}) error {
		time.Sleep(d)
		return run(ctx, workersEnded)
	}
}

// Engine returns the node's engine.
func (c *ManualRun) Engine() *dpr.Engine { return c.engine }

// Refresh returns when the engine acts on all that Status has shown.
func (c *ManualRun) Refresh() {
	if err := c.refresh(); err != nil {
		panic(err)
	}
}

// refresh does the part of a round that needs no running loop.
func (c *ManualRun) refresh() error {
	c.loop.step(nil)
	defer c.loop.updatePickers()
	return c.loop.wire(wiring.Routes)
}

// next returns the specification that replaces the router's present one.
func (c *ManualRun) next(given spec.Spec) *spec.Spec {
	sp := spectest.Complete(given)
	sp.Inherit(c.state.Load().spec)
	return sp
}

// Reload is Reconfigure for a router that does not run.
func (c *ManualRun) Reload(given spec.Spec) error {
	sp := c.next(given)
	if err := c.validateReplacements(c.state.Load(), sp); err != nil {
		return err
	}
	return c.loop.reconfigure(sp)
}

// reloadServices is Reload for the first specification with other services.
func (c *ManualRun) reloadServices(services []spec.Service) error {
	sp := *c.firstSpec
	sp.Services = services
	return c.Reload(sp)
}

// Reconfigure changes the specification of a router that runs, or has run.
func (c *ManualRun) Reconfigure(given spec.Spec) error { return c.Run.Reconfigure(c.next(given)) }
