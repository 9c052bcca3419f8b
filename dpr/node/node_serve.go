package node

import (
	"context"
	"errors"
	"net"
	"os"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/util/cadence"
)

// Serve is for a server that can end its connections gracefully only all at once, as that of grpc-go does. Other servers
// use [Node.Wrap] or [Node.ShouldClose]. It is experimental: it may change in any release.
//
// Serve accepts the connections of ln, and sorts them by the host that their clients have dialled. For each such host it
// calls serve on a new goroutine, with a listener that yields that host's connections. When they must end, because that
// host or this one stops, the listener fails with [net.ErrClosed]. So each call of serve makes a server of its own, calls
// its Serve, and then its GracefulStop. Connections that are accepted while this node has no router count as dialled at
// this host.
//
// Serve closes ln, and returns when ln has failed and all calls of serve have returned. The error is nil if ln was
// closed, as by Shutdown. If serve returns or closes its listener too early, Serve logs that, and fails.
func (n *Node) Serve(ln net.Listener, serve func(net.Listener)) error {
	if ln == nil || serve == nil {
		return errors.New("node: Serve needs a listener and a function, but one is nil")
	}
	var running sync.WaitGroup
	defer running.Wait()
	ctx, end := context.WithCancelCause(context.Background())
	defer end(nil)
	defer ln.Close()
	// The loop below may be waiting for a server that accepts no more, and would then miss that the node has closed ln.
	// So that wait is ended, after a pause in which a working server can take its last connection.
	unregister := context.AfterFunc(n.sockets.listening, func() {
		cadence.Sleep(ctx, drainPollInterval)
		end(nil)
	})
	defer unregister()
	context.AfterFunc(ctx, func() { ln.Close() })
	fail := func() { end(errServerEnded) }
	failure := func() error {
		if err := context.Cause(ctx); err == errServerEnded {
			// Most programs start Serve with "go", and never see its error.
			n.cfg.Load().Logger.Error("this host no longer listens", "addr", ln.Addr(), "err", err)
			return err
		}
		return nil
	}
	byEntry := make(map[string]*entryListener)
	for {
		c, err := ln.Accept()
		var temporary interface{ Temporary() bool } // such as a lack of descriptors
		switch {
		case errors.Is(err, net.ErrClosed):
			return failure()
		case errors.As(err, &temporary) && temporary.Temporary() && !os.IsTimeout(err):
			time.Sleep(pollInterval)
			continue
		case err != nil:
			return err
		}
		entry := ""
		if r, _ := n.running(); r != nil {
			entry = r.findEntryHost(innerTuple(c))
		}
		// The entry host gets a new server if it has none, or if its last one has been stopped.
		for byEntry[entry] == nil || !byEntry[entry].deliver(c) {
			if ctx.Err() != nil {
				c.Close()
				return failure()
			}
			open, stop := context.WithCancel(ctx)
			l := &entryListener{conns: make(chan net.Conn), addr: ln.Addr(), ended: open.Done(), fail: fail}
			byEntry[entry] = l
			n.servers.addGroup(entry, stop)
			running.Go(func() {
				defer l.Close()
				serve(l)
			})
		}
	}
}

var errServerEnded = errors.New("node: a server of Serve has ended before its listener, as happens if all groups " +
	"share one server: make a new server in each call, and let it run until Accept fails; or use Wrap or ShouldClose instead")

// An entryListener yields the connections of one entry host.
type entryListener struct {
	conns chan net.Conn
	addr  net.Addr
	ended <-chan struct{}
	fail  func()
}

// deliver hands a connection to Accept, and fails if the listener ends first.
func (l *entryListener) deliver(c net.Conn) bool {
	select {
	case l.conns <- c:
		return true
	case <-l.ended:
		return false
	}
}

func (l *entryListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.ended:
		return nil, net.ErrClosed
	}
}

func (l *entryListener) Addr() net.Addr { return l.addr }

func (l *entryListener) Close() error {
	select {
	case <-l.ended:
	default:
		l.fail()
	}
	return nil
}
