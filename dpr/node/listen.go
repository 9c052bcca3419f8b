package node

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"

	"github.com/carom-dpr/carom/dpr"
)

// A Listener accepts the connections that this host serves. See [Listen].
type Listener struct {
	net.Listener
	node  atomic.Pointer[Node] // nil unless it is running
	stop  func()               // stops node
	ended chan struct{}        // closed when node has released its resources
}

// Listen listens on the first service's port, at all addresses of this host, and shares incoming
// connections with the peers: a new connection goes to a host that has clearly fewer. Sharing needs
// Linux, and root or the capabilities listed at [Open]. A host has room for one router.
//
// If sharing is impossible, or fails later, the listener acts as a plain one: this host serves all its
// own clients, and Config.Logger gets one line that says why. Listen fails only where [net.Listen]
// would, such as on port 80 without privileges, or if Config does not describe a host and a service with
// a single TCP port.
//
// Call Drain before the program exits, so that no connection breaks. Close ends the sharing.
func Listen(cfg Config) (*Listener, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	service := cfg.Services[0]
	if service.Proto != dpr.TCP || service.PortEnd > service.Port {
		return nil, fmt.Errorf("node: Services[0] %q: Listen needs a service with one TCP port: use Open for others", service.Name)
	}
	ln, err := net.Listen("tcp", fmt.Sprintf(":%d", service.Port))
	if err != nil {
		return nil, fmt.Errorf("node: Services[0] %q: %w", service.Name, err)
	}
	l := &Listener{Listener: ln, stop: func() {}, ended: make(chan struct{})}
	node, err := Open(cfg)
	if err != nil {
		close(l.ended)
		alone(&cfg, err)
		return l, nil
	}
	l.node.Store(node)
	l.Listener = node.Wrap(service.Name, ln)
	ctx, cancel := context.WithCancel(context.Background())
	l.stop = cancel
	go func() {
		defer close(l.ended)
		err := node.Run(ctx)
		l.node.Store(nil)
		if err != nil {
			alone(&cfg, err)
		}
	}()
	return l, nil
}

// alone logs why this host serves alone.
func alone(cfg *Config, err error) {
	cfg.Logger.Warn("connections are not shared with the peers: this host serves all its own clients", "service", cfg.Services[0].Name, "why", err)
}

// Node returns the node that shares the connections, for its Status and Board. The Listener runs and
// stops it. Node returns nil if connections are not being shared: the node could not be opened, it has
// failed, or the Listener is closed. A node can fail at any time, so check the result of every call.
func (l *Listener) Node() *Node { return l.node.Load() }

// Drain sends new connections to the peers, and waits until this host's existing ones have ended. If ctx
// is done first, it returns ctx's error. The server must keep running meanwhile. It should close idle
// connections, as an http.Server does after SetKeepAlivesEnabled(false). If connections are not being
// shared, Drain returns at once.
func (l *Listener) Drain(ctx context.Context) error {
	node := l.Node()
	if node == nil {
		return nil
	}
	draining, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-l.ended:
			cancel()
		case <-draining.Done():
		}
	}()
	node.Drain(TakeNothing)
	if err := node.Drained(draining); ctx.Err() != nil {
		return err
	}
	return nil
}

// Close stops listening and sharing. It returns when all changes to the host are undone, except for what
// redirected connections still need; see Config.Pin and Drain.
func (l *Listener) Close() error {
	err := l.Listener.Close()
	l.stop()
	<-l.ended
	return err
}
