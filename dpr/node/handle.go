package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/util/panics"
	"github.com/carom-dpr/carom/loadinfo"
)

// ErrRouterRunning means that another process has this host's router.
var ErrRouterRunning = errors.New("another router is running on this host")

// errLeft is why a Node has no router after Shutdown or Close.
var errLeft = fmt.Errorf("node: the node has left the cluster: %w", net.ErrClosed)

// A Node is a program's membership in a cluster. It owns the program's listeners, and runs the host's
// router for them whenever it can. Without a router they are ordinary listeners: the host then serves alone,
// which means that it serves all its own clients and no others.
//
// A service gets connections while it has a listener. Closing the last one sends new connections to the
// peers, and leaves open ones alone. Only [Start] makes a Node. Its methods may be called from several goroutines.
type Node struct {
	table     loadinfo.Table // shows the reports of the latest router
	machine   machine
	namespace namespace

	inspector  *inspect.Inspector
	inspecting panics.Group // ends after stopped

	stopped  context.Context // done when the router must end at once
	stop     context.CancelFunc
	leaving  context.Context // done when Shutdown or Close was called
	leave    context.CancelFunc
	ended    chan struct{} // closed when there is no router, and will be none
	failure  error         // why a required router has ended by itself; read it after ended
	closeErr error         // from ending the router; read it after ended

	listening      context.Context // done when the node has closed its listeners
	stopListening  context.CancelFunc
	hadPacketConn  context.Context // done once the node has had a packet connection
	notePacketConn context.CancelFunc
	accepted       connSet
	servers        serverSet
	wasShutDown    atomic.Bool

	// changing is held while a router opens and while the configuration changes, so that no router misses a
	// change. It is taken before mu. Anybody may read cfg.
	changing     sync.Mutex
	cfg          atomic.Pointer[Config] // with its defaults
	reconfigured chan struct{}          // signalled after each change
	hadRouter    atomic.Bool

	mu       sync.Mutex
	router   *router // nil while the host serves alone
	alone    error   // why the host serves alone
	drain    Drain
	sockets  map[io.Closer]string // the open listeners and packet connections, with their services
	listened map[string]bool      // the services that have had a socket; the others have servers of their own
}

// Start makes this host a member of the cluster that cfg describes. Call [Node.Listen] next, and
// [Node.Shutdown] or [Node.Close] in the end. Start does not wait for peers; see [Node.WaitReady]. It fails only
// for mistakes in cfg, and the error then wraps a [FieldError].
//
// A router needs Linux, and root or CAP_NET_ADMIN and CAP_NET_RAW; for [BPF] also CAP_BPF and CAP_PERFMON. It also
// needs an address that is no loopback address, and services whose ports are not 0. Without all that the host
// serves alone: Status says why, and so does one line in the log. See also Config.RequireRouter.
//
// A host has room for one router. If another program has it, such as the one that this one replaces, the
// host serves alone until that router ends; the node then starts its own at once. If another process has one of
// the router's ports, or if the router fails, the node tries again at growing intervals, of 30 s at most.
//
// A panic in one of the router's goroutines is such a failure, and does not end the program. The host serves its own
// clients meanwhile, and the log has the stack. That includes a panic in a health check. A panic in a policy or in
// Config.Handler is only logged: the connection stays on this host, or the peer's call fails.
func Start(cfg Config) (*Node, error) {
	if cfg.Addr.IsLoopback() {
		return start(thisMachine{host: cfg.Addr.String()}, cfg)
	}
	return start(thisMachine{}, cfg)
}

func start(m machine, cfg Config) (*Node, error) {
	cfg, err := cfg.withValidDefaults()
	if err != nil {
		cfg.closeTUN()
		return nil, err
	}
	n := &Node{
		machine:      m,
		ended:        make(chan struct{}),
		reconfigured: make(chan struct{}, 1),
		sockets:      make(map[io.Closer]string),
		listened:     make(map[string]bool),
	}
	n.inspector = n.newInspector(&cfg)
	n.cfg.Store(&cfg)
	r, err := n.openRouter() // on the caller's thread, which decides the network namespace
	if cfg.RequireRouter && errors.Is(err, ErrRouterRunning) && awaitDyingRouter() {
		r, err = n.openRouter()
	}
	if err != nil {
		// An obstacle, such as a loopback address, names a field too. But with it the host can still serve alone.
		isMisconfigured := isMistake(err) && cfg.findObstacle() == nil
		if cfg.RequireRouter || isMisconfigured {
			cfg.closeTUN()
			return nil, err
		}
		n.serveAlone(err)
	}
	n.namespace = currentNamespace()
	n.stopped, n.stop = context.WithCancel(context.Background())
	n.leaving, n.leave = context.WithCancel(n.stopped)
	n.listening, n.stopListening = context.WithCancel(context.Background())
	n.hadPacketConn, n.notePacketConn = context.WithCancel(context.Background())
	n.startInspector()
	go n.runRouters(r, err)
	return n, nil
}

// isMistake reports whether a router cannot open because of a field that does not fit this host.
func isMistake(err error) bool {
	_, namesField := errors.AsType[FieldError](err)
	return namesField && !isPortInUse(err)
}

// closeTUN closes a TUN that no router has taken.
func (c *Config) closeTUN() {
	if !isNil(c.TUN) {
		c.TUN.Close()
	}
}

// Wait blocks until ctx is done or the node is closed, and returns nil then. With Config.RequireRouter it also
// returns if the router fails, with its error.
func (n *Node) Wait(ctx context.Context) error {
	select {
	case <-orBackground(ctx).Done():
		return nil
	case <-n.stopped.Done():
		<-n.ended
		return n.failure
	}
}

// Close closes all listeners and packet connections, and ends the router at once. It returns when all changes
// to the host are undone, except as Config.Pin says. Redirected connections that do not survive the router are reset
// at both ends, and all others stay open. Further calls do nothing, and return the same error.
//
// If the servers are other programs, so that Listen was never called, Close expects a restart, and leaves its redirected
// connections to the next router; in user space they pause until then. That inference is experimental: a later release
// may ask the program instead.
func (n *Node) Close() error {
	n.stop()
	n.closeSockets(func(io.Closer) bool { return true })
	<-n.ended
	n.inspecting.Wait()
	return n.closeErr
}

// orBackground lets callers pass a nil context.
func orBackground(ctx context.Context) context.Context {
	if ctx == nil {
		return context.Background()
	}
	return ctx
}
