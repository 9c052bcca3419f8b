package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"
)

// ErrRouterRunning means that another process has this host's router.
var ErrRouterRunning = errors.New("another router is running on this host")

// errLeft is why a Member has no router after Shutdown or Close.
var errLeft = fmt.Errorf("node: the member has left the cluster: %w", net.ErrClosed)

// A Member is a server program's membership in a cluster. It owns the program's listeners, and runs the host's
// router for them whenever it can. Without a router they are ordinary listeners: the host then serves alone,
// which means that it serves all its own clients and no others.
//
// A service gets connections while it has a listener. Closing the last one sends new connections to the
// peers, and leaves open ones alone. The methods may be called from several goroutines.
type Member struct {
	cfg       Config
	namespace namespace
	// endsWithListeners makes the member shut down when its last listener is closed; see Listen.
	endsWithListeners bool

	stopped  context.Context // done when the router must end at once
	stop     context.CancelFunc
	leaving  context.Context // done when Shutdown or Close was called
	leave    context.CancelFunc
	ended    chan struct{} // closed when there is no router, and will be none
	closeErr error         // from ending the router; read it after ended

	accepted connSet

	mu        sync.Mutex
	node      *Node                // nil while the host serves alone
	routerErr error                // routerErr it does
	sockets   map[io.Closer]string // the open listeners and packet connections, with their services
}

// Join makes this host a member of the cluster that cfg describes. Call [Member.Listen] next, and
// [Member.Shutdown] or [Member.Close] in the end. Join fails only for mistakes in cfg. The member closes
// Config.TUN when it has no more use for it, and so does Join if it fails.
//
// A router needs Linux, and root or the capabilities listed at [Open]. If none can run, or it fails later, the host
// serves alone, and Config.Logger gets one line that says why. [Member.WaitReady] returns that reason, too.
//
// A host has room for one router. If another program has it, such as the one that this one replaces, the
// host serves alone until that router ends; the member then starts its own at once. If another process
// has one of the router's ports, the member tries again at growing intervals, of 30 s at most.
func Join(cfg Config) (*Member, error) {
	m, err := newMember(cfg)
	if err != nil {
		return nil, err
	}
	m.start()
	return m, nil
}

func newMember(cfg Config) (*Member, error) {
	err := cfg.Validate()
	if err == nil {
		cfg, err = cfg.withDefaults()
	}
	if err != nil {
		cfg.closeTUN()
		return nil, err
	}
	m := &Member{cfg: cfg, ended: make(chan struct{}), sockets: make(map[io.Closer]string)}
	m.stopped, m.stop = context.WithCancel(context.Background())
	m.leaving, m.leave = context.WithCancel(m.stopped)
	return m, nil
}

// closeTUN closes a TUN that no node has taken.
func (c *Config) closeTUN() {
	if c.TUN != nil {
		c.TUN.Close()
	}
}

// start makes the first attempt at a router on the caller's thread, which decides the network namespace.
func (m *Member) start() {
	m.namespace = currentNamespace()
	n, err := Open(m.cfg)
	m.setNode(n, err)
	if err != nil {
		m.logNoRouter(err)
	}
	go func() {
		defer close(m.ended)
		defer m.namespace.close()
		if isTemporary(err) {
			n = m.awaitRouter(err)
		}
		if n == nil {
			m.cfg.closeTUN()
			return
		}
		m.run(n)
	}()
}

// isTemporary reports whether an error of Open will go away when another process ends.
func isTemporary(err error) bool { return errors.Is(err, ErrRouterRunning) || isPortInUse(err) }

// logNoRouter logs why this host serves alone.
func (m *Member) logNoRouter(why error) {
	if errors.Is(why, ErrRouterRunning) {
		m.cfg.Logger.Warn("this program serves without a router, and starts its own when the other one ends", "why", why)
		return
	}
	if isPortInUse(why) {
		m.cfg.Logger.Warn("this program serves without a router, and starts one when its ports are free", "why", why)
		return
	}
	m.cfg.Logger.Warn("connections are not shared with the peers: this host serves all its own clients", "why", why)
}

// setNode makes n the member's router, or records why it has none.
func (m *Member) setNode(n *Node, why error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.node, m.routerErr = n, why
	for _, s := range m.cfg.Services {
		m.updateServiceLocked(s.Name)
	}
}

const (
	// memberPollInterval is how often a member checks a condition that it waits for.
	memberPollInterval = 25 * time.Millisecond
	// maxRetryInterval is the longest pause between two attempts to get the router's ports. Each loads the datapath.
	maxRetryInterval = 30 * time.Second
)

// awaitRouter opens the router once no other router runs and its ports are free. why is the error of the first
// attempt. It returns nil if opening fails for another reason, or if the member leaves first.
func (m *Member) awaitRouter(why error) (n *Node) {
	err := m.namespace.do(func() (err error) {
		var marker successorMarker
		defer marker.release()
		for wait := memberPollInterval; sleep(m.leaving, wait); {
			if isRouterRunning() {
				marker.claim()
				wait = memberPollInterval
				continue
			}
			n, err = Open(m.cfg)
			if !isTemporary(err) {
				return err
			}
			if isPortInUse(err) {
				marker.release() // no router must leave its connections to a program that cannot start one
				wait = min(2*wait, maxRetryInterval)
			}
			if isPortInUse(err) != isPortInUse(why) {
				why = err
				m.setNode(nil, why)
				m.logNoRouter(why)
			}
		}
		return errLeft
	})
	m.setNode(n, err)
	switch {
	case err == nil:
		m.cfg.Logger.Info("this program has now started its router")
	case err != errLeft:
		m.logNoRouter(err)
	}
	return n
}

// run runs the router until it fails, the member is closed, or a shutdown no longer needs it.
func (m *Member) run(n *Node) {
	running, end := context.WithCancel(m.stopped)
	var draining sync.WaitGroup
	draining.Go(func() {
		defer end()
		select {
		case <-m.leaving.Done():
			m.drainRouter(running, n)
		case <-running.Done():
		}
		m.setNode(nil, errLeft)
	})
	err := n.Run(running)
	failed := running.Err() == nil
	end()
	draining.Wait()
	if failed {
		err = fmt.Errorf("the router has failed: %w: restart the program, and keep its TUN open while it runs", err)
		m.setNode(nil, err)
		m.logNoRouter(err)
		return
	}
	m.closeErr = err
}

// Node returns the member's router, for its Status and Table, or nil while the host serves alone. That can
// change at any time, so check the result of every call. The member runs and stops the node.
func (m *Member) Node() *Node {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.node
}

// WaitReady waits until the router has heard its peers and shares connections with them, which takes two report
// periods. If the host serves alone for good, WaitReady returns the reason. If ctx is done first, the error
// wraps ctx's, and also what the member waits for: [ErrRouterRunning], or the error about a port that is taken.
//
// Listeners work before that. So a program that replaces another tells it to stop first, and then calls WaitReady.
func (m *Member) WaitReady(ctx context.Context) error {
	for {
		m.mu.Lock()
		n, why := m.node, m.routerErr
		m.mu.Unlock()
		switch {
		case m.leaving.Err() != nil:
			return errLeft
		case n != nil && !n.view.Load().joining:
			return nil
		case n == nil && why != errLeft && !isTemporary(why):
			return why
		case ctx.Err() != nil:
			return errors.Join(ctx.Err(), why)
		}
		sleep(ctx, memberPollInterval)
	}
}

// Shutdown leaves the cluster without breaking a connection. It sends new connections to the peers, closes
// the listeners once the peers know, and waits until the program has closed all connections that they
// accepted. Then it waits for those that only pass through the router, unless they survive it (see
// Config.Pin), ends the router, and closes the packet connections. When it returns nil, the program may exit.
//
// The server must keep running meanwhile, and close idle connections, as an http.Server does after
// SetKeepAlivesEnabled(false). It may also shut down first, as with http.Server.Shutdown; connections that
// peers have redirected just then are refused.
//
// If the next program is waiting for the router, and listens on a shared socket or with SO_REUSEPORT, it
// gets the router as soon as the listeners are closed, and adopts all connections. With Config.NoPin it
// cannot, and must wait for the redirected ones.
//
// If ctx is done first, Shutdown returns ctx's error, and the shutdown goes on: call it again, or Close.
func (m *Member) Shutdown(ctx context.Context) error {
	m.leave()
	select {
	case <-m.ended:
	case <-ctx.Done():
		return ctx.Err()
	}
	m.closeSockets(isListener)
	for !m.accepted.isEmpty() && m.stopped.Err() == nil {
		if !sleep(ctx, memberPollInterval) {
			return ctx.Err()
		}
	}
	return m.Close()
}

// Close closes all listeners and packet connections, and ends the router at once. It returns when all changes
// to the host are undone, except as Config.Pin says. Accepted connections stay open, but redirected ones
// break unless they survive the router.
func (m *Member) Close() error {
	m.stop()
	m.closeSockets(func(io.Closer) bool { return true })
	<-m.ended
	return m.closeErr
}

// lingerTime is how long a router that is about to end waits for connections that would survive it. Short
// ones then need no adoption, and leave nothing pinned.
const lingerTime = 300 * time.Millisecond

// drainRouter drains the host, and returns when the router may end, or ctx is done.
func (m *Member) drainRouter(ctx context.Context, n *Node) {
	if ctx.Err() != nil {
		return
	}
	n.drainMore(StopServing)
	// A listener that closes resets the connections in its queue, so at that time none may be in flight to this host.
	if m.hasListeners() && !sleep(ctx, joinPeriods*m.cfg.Period) {
		return
	}
	m.closeSockets(isListener)
	hasSuccessor := m.hasSuccessor(n)
	for ; !hasSuccessor && !m.accepted.isEmpty(); hasSuccessor = m.hasSuccessor(n) {
		if !sleep(ctx, drainPollInterval) {
			return
		}
	}
	// As long as clients that dial this host are redirected, some connection will need the router.
	n.drainMore(StopRedirecting)
	for began := time.Now(); sleep(ctx, drainPollInterval) && n.hasActiveRedirects(); {
		if time.Since(began) >= lingerTime && n.connectionsSurvive(m.hasSuccessor(n)) {
			return
		}
	}
}

// hasSuccessor reports whether another program waits for the router, and has a server for one of the services.
// Neither is enough: the program may have other services, and an init system may hold the socket.
func (m *Member) hasSuccessor(n *Node) (found bool) {
	_ = m.namespace.do(func() error { // if that fails, the shutdown only takes longer
		found = isSuccessorWaiting()
		return nil
	})
	if !found {
		return false
	}
	for i := range m.cfg.Services {
		if n.monitor.checkListening(&m.cfg.Services[i]) == nil {
			return true
		}
	}
	return false
}
