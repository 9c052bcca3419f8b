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
	"github.com/carom-dpr/carom/internal/util/callback"
)

// A Router is one run of a host's router, for tests that decide themselves when it runs. While it does not, they may call
// its loop.
type Router struct {
	*Instance
	loop *loop
}

func newOwner() Owner {
	var none atomic.Pointer[status.Drains]
	none.Store(new(status.Drains))
	return Owner{ProgramCalls: new(callback.Watch), Drains: &none, PeerNames: new(resolve.Cache), IsStandalone: func() bool { return false }}
}

// NewRouter returns a router on the parts, which has yet to run.
func NewRouter(given spec.Spec, parts platform.Parts) (*Router, error) {
	c, l, err := assemble(spectest.Complete(given), parts, newOwner())
	return &Router{Instance: c, loop: l}, err
}

// Run runs the router until ctx is done, or a part fails.
func (c *Router) Run(ctx context.Context) error { return c.Instance.Run(ctx, nil) }

// A replaceableSystem lets a test exchange the double under a router, all of whose parts have got it already.
type replaceableSystem struct{ datapathtest.System }

// useSystem replaces the datapath and the network of a stub's router.
func (c *Router) useSystem(s datapathtest.System) {
	c.parts.Datapath.(*replaceableSystem).System = s
}

// drain changes the drains of a router that does not run.
func (c *Router) drain(next status.Drains) {
	c.loop.owner.Drains.(*atomic.Pointer[status.Drains]).Store(&next)
	c.loop.followDrains()
}

// DrainUnnoticed changes the drains, and sends no command.
func (c *Router) DrainUnnoticed(what status.Drain) {
	c.loop.owner.Drains.(*atomic.Pointer[status.Drains]).Store(&status.Drains{Drain: what})
}

// DelayLoop lets the loop's goroutine begin late, as on a busy machine.
func (c *Router) DelayLoop(d time.Duration) {
	run := c.runLoop
	c.runLoop = func(ctx context.Context, workersEnded <-chan struct{}) error {
		time.Sleep(d)
		return run(ctx, workersEnded)
	}
}

// Engine returns the node's engine.
func (c *Router) Engine() *dpr.Engine { return c.engine }

// Refresh returns when the engine acts on all that Status has shown.
func (c *Router) Refresh() {
	if err := c.refresh(); err != nil {
		panic(err)
	}
}

// refresh does the part of a round that needs no running loop.
func (c *Router) refresh() error {
	c.loop.step(nil)
	defer c.loop.updatePickers()
	return c.loop.wire(wiring.Routes)
}

// next returns the specification that replaces the router's present one.
func (c *Router) next(given spec.Spec) *spec.Spec {
	cfg := spectest.Complete(given)
	cfg.Inherit(c.state.Load().spec)
	return cfg
}

// Reload is Reconfigure for a router that does not run.
func (c *Router) Reload(given spec.Spec) error {
	cfg := c.next(given)
	if err := c.validateReplacements(c.state.Load(), cfg); err != nil {
		return err
	}
	return c.loop.reconfigure(cfg)
}

// Reconfigure changes the specification of a router that runs, or has run.
func (c *Router) Reconfigure(given spec.Spec) error { return c.Instance.Reconfigure(c.next(given)) }
