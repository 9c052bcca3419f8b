package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// ErrRouterRunning means that another process has this host's router.
var ErrRouterRunning = errors.New("another router is running on this host")

// errLeft is why a Node has no router after Shutdown or Close.
var errLeft = fmt.Errorf("node: the node has left the cluster: %w", net.ErrClosed)

// A Node is a server program's membership in a cluster. It owns the program's listeners, and runs the host's
// router for them whenever it can. Without a router they are ordinary listeners: the host then serves alone,
// which means that it serves all its own clients and no others.
//
// A service gets connections while it has a listener. Closing the last one sends new connections to the
// peers, and leaves open ones alone. The methods may be called from several goroutines.
type Node struct {
	cfg       atomic.Pointer[Config] // with its defaults
	machine   machine
	namespace namespace

	stopped  context.Context // done when the router must end at once
	stop     context.CancelFunc
	leaving  context.Context // done when Shutdown or Close was called
	leave    context.CancelFunc
	ended    chan struct{} // closed when there is no router, and will be none
	failure  error         // why a required router has ended by itself; read it after ended
	closeErr error         // from ending the router; read it after ended

	accepted connSet

	mu       sync.Mutex
	table    *loadinfo.Table // of the latest router
	drain    Drain
	listened map[string]bool      // the services that have had a socket; the others have servers of their own
	router   *router              // nil while the host serves alone
	alone    error                // why it does
	sockets  map[io.Closer]string // the open listeners and packet connections, with their services
}

// Start makes this host a member of the cluster that cfg describes. Call [Node.Listen] next, and
// [Node.Shutdown] or [Node.Close] in the end. Start fails only for mistakes in cfg. The node closes
// Config.TUN when it has no more use for it, and so does Start if it fails.
//
// A router needs Linux, and root or CAP_NET_ADMIN and CAP_NET_RAW; for [BPF] also CAP_BPF and CAP_PERFMON. If none
// can run, the host serves alone, and Config.Logger gets one line that says why.
//
// A host has room for one router. If another program has it, such as the one that this one replaces, the
// host serves alone until that router ends; the node then starts its own at once. If another process
// has one of the router's ports, the node tries again at growing intervals, of 30 s at most.
func Start(cfg Config) (*Node, error) { return start(thisMachine{}, cfg) }

func start(m machine, cfg Config) (*Node, error) {
	cfg, err := cfg.withValidDefaults()
	if err != nil {
		cfg.closeTUN()
		return nil, err
	}
	r, err := m.openRouter(cfg) // on the caller's thread, which decides the network namespace
	if err != nil && cfg.RequireRouter {
		cfg.closeTUN()
		return nil, err
	}
	n := &Node{
		machine: m, namespace: currentNamespace(), ended: make(chan struct{}),
		sockets: make(map[io.Closer]string), listened: make(map[string]bool), table: loadinfo.NewTable(loadinfo.TableConfig{}),
	}
	n.cfg.Store(&cfg)
	n.stopped, n.stop = context.WithCancel(context.Background())
	n.leaving, n.leave = context.WithCancel(n.stopped)
	n.supervise(r, err)
	return n, nil
}

// closeTUN closes a TUN that no node has taken.
func (c *Config) closeTUN() {
	if c.TUN != nil {
		c.TUN.Close()
	}
}

// supervise runs the router in the background. r and err are the result of the first attempt to open one.
func (n *Node) supervise(r *router, err error) {
	n.setRouter(r, err)
	if err != nil {
		n.logNoRouter(err)
	}
	go func() {
		defer close(n.ended)
		defer n.namespace.close()
		if isTemporary(err) {
			r = n.awaitRouter(err)
		}
		if r == nil {
			n.cfg.Load().closeTUN()
			return
		}
		n.run(r)
	}()
}

// isTemporary reports whether an error of Open will go away when another process ends.
func isTemporary(err error) bool { return errors.Is(err, ErrRouterRunning) || isPortInUse(err) }

// logNoRouter logs why this host serves alone.
func (n *Node) logNoRouter(why error) {
	if errors.Is(why, ErrRouterRunning) {
		n.cfg.Load().Logger.Warn("this program serves without a router, and starts its own when the other one ends", "why", why)
		return
	}
	if isPortInUse(why) {
		n.cfg.Load().Logger.Warn("this program serves without a router, and starts one when its ports are free", "why", why)
		return
	}
	n.cfg.Load().Logger.Warn("connections are not shared with the peers: this host serves all its own clients", "why", why)
}

// setRouter makes r the node's router, or records why it has none.
func (n *Node) setRouter(r *router, why error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.router, n.alone = r, why
	if r == nil {
		return
	}
	n.table = r.table
	r.Drain(n.drain)
	for service := range n.listened {
		n.updateServiceLocked(service)
	}
}

const (
	// pollInterval is how often a node checks a condition that it waits for.
	pollInterval = 25 * time.Millisecond
	// maxRetryInterval is the longest pause between two attempts to get the router's ports. Each loads the datapath.
	maxRetryInterval = 30 * time.Second
)

// awaitRouter opens the router once no other router runs and its ports are free. why is the error of the first
// attempt. It returns nil if opening fails for another reason, or if the node leaves first.
func (n *Node) awaitRouter(why error) (r *router) {
	err := n.namespace.do(func() (err error) {
		var marker successorMarker
		defer marker.release()
		for wait := pollInterval; cadence.Sleep(n.leaving, wait); {
			if isRouterRunning() {
				marker.claim()
				wait = pollInterval
				continue
			}
			r, err = n.machine.openRouter(*n.cfg.Load())
			if !isTemporary(err) {
				return err
			}
			if isPortInUse(err) {
				marker.release() // no router must leave its connections to a program that cannot start one
				wait = min(2*wait, maxRetryInterval)
			}
			if isPortInUse(err) != isPortInUse(why) {
				why = err
				n.setRouter(nil, why)
				n.logNoRouter(why)
			}
		}
		return errLeft
	})
	n.setRouter(r, err)
	switch {
	case err == nil:
		n.cfg.Load().Logger.Info("this program has now started its router")
	case err != errLeft:
		n.logNoRouter(err)
	}
	return r
}

// run runs the router until it fails, the node is closed, or a shutdown no longer needs it.
func (n *Node) run(r *router) {
	running, end := context.WithCancel(n.stopped)
	var draining sync.WaitGroup
	draining.Go(func() {
		defer end()
		select {
		case <-n.leaving.Done():
			n.drainRouter(running, r)
		case <-running.Done():
		}
		n.setRouter(nil, errLeft)
	})
	err := r.Run(running)
	failed := running.Err() == nil
	end()
	draining.Wait()
	if failed && n.cfg.Load().RequireRouter {
		n.failure = err
		n.setRouter(nil, err)
		return
	}
	if failed {
		err = fmt.Errorf("the router has failed: %w: restart the program, and keep its TUN open while it runs", err)
		n.setRouter(nil, err)
		n.logNoRouter(err)
		return
	}
	n.closeErr = err
}

// WaitReady waits until the router has heard its peers and shares connections with them, which takes two report
// periods. If the host serves alone for good, WaitReady returns the reason. If ctx is done first, the error
// wraps ctx's, and also what the node waits for: [ErrRouterRunning], or the error about a port that is taken.
//
// Listeners work before that. So a program that replaces another tells it to stop first, and then calls WaitReady.
func (n *Node) WaitReady(ctx context.Context) error {
	for {
		n.mu.Lock()
		r, why := n.router, n.alone
		n.mu.Unlock()
		switch {
		case n.leaving.Err() != nil:
			return errLeft
		case r != nil && !r.view.Load().joining:
			return nil
		case r == nil && why != errLeft && !isTemporary(why):
			return why
		case ctx.Err() != nil:
			return errors.Join(ctx.Err(), why)
		}
		cadence.Sleep(ctx, pollInterval)
	}
}

// Wait blocks until ctx is done or the node has no router for good. It returns nil, unless a router that
// Config.RequireRouter asks for has failed. Call Close afterwards.
func (n *Node) Wait(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-n.ended:
		return n.failure
	}
}

// Close closes all listeners and packet connections, and ends the router at once. It returns when all changes
// to the host are undone, except as Config.Pin says. Accepted connections stay open, but redirected ones
// break unless they survive the router.
func (n *Node) Close() error {
	n.stop()
	n.closeSockets(func(io.Closer) bool { return true })
	<-n.ended
	return n.closeErr
}
