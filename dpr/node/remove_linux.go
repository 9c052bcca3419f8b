package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"runtime"
	"sync"

	"github.com/vishvananda/netns"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/userspace"
)

// ErrPeersNotTold is in the error of a [Remove] that has done its work on this host.
var ErrPeersNotTold = errors.New("node: other hosts keep the connections that they serve for this one until their servers close them")

// Remove removes what stopped nodes have left in this host's kernel; see Config.Pin. Use it when a host
// leaves for good, with the node's configuration. The connections that need it end: Remove resets them
// here, and tells the peers to do the same, which takes at most 10 seconds. The peers of a [Userspace] node
// are not told, and do so within 30 s of its end. It needs the privileges of
// [Open], and fails while a node is running.
func Remove(cfg Config) error {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return err
	}
	if err := hostnet.RefuseRunning(); err != nil {
		return fmt.Errorf("node: %w", err)
	}
	left, untold := hostnet.Left(cfg.Pin)
	untold = errors.Join(untold, cfg.leave(left.Peers))
	if err := errors.Join(hostnet.Remove(cfg.Pin), userspace.Remove()); err != nil || untold == nil {
		return err
	}
	return fmt.Errorf("%w: %w", ErrPeersNotTold, untold)
}

// leave tells peers to reset the connections that they serve for this host. They cannot know that nothing
// forwards these any more. The error names the peers that could not be told.
func (c *Config) leave(peers []dpr.Peer) error {
	if len(peers) == 0 {
		return nil
	}
	ring, err := c.keyring()
	if err != nil {
		return err
	}
	ln, err := net.Listen("tcp", netip.AddrPortFrom(c.Addr, c.TunnelPort).String()) // so that no node starts meanwhile
	if err != nil {
		return fmt.Errorf("node: TunnelPort %d: %w", c.TunnelPort, err)
	}
	defer ln.Close()
	home, err := netns.Get()
	if err != nil {
		return fmt.Errorf("node: network namespace: %w", err)
	}
	defer home.Close()
	channel, err := control.New(control.Config{
		ID: c.ID, Keys: ring, Listener: ln, Dial: dialIn(home, c.dialer()), Log: c.Logger,
		Known: func(netip.Addr) bool { return false }, Handler: http.NotFoundHandler(),
	})
	if err != nil {
		return err
	}
	defer channel.Renew()
	errs, telling := make([]error, len(peers)), sync.WaitGroup{}
	for i, p := range peers {
		telling.Go(func() {
			to := control.Target{ID: p.Name, Addr: netip.AddrPortFrom(p.Node.Addr(), c.TunnelPort)}
			errs[i] = channel.Ask(context.Background(), to, askLeave, nil, nil)
		})
	}
	telling.Wait()
	return errors.Join(errs...)
}

// dialIn makes a dial function use a network namespace, whichever thread it is called on.
func dialIn(home netns.NsHandle, dial dialFunc) dialFunc {
	return func(ctx context.Context, to netip.AddrPort) (conn net.Conn, err error) {
		var dialling sync.WaitGroup
		dialling.Go(func() {
			runtime.LockOSThread() // for good: the thread ends with this goroutine
			if err = enter(home); err == nil {
				conn, err = dial(ctx, to)
			}
		})
		dialling.Wait()
		return conn, err
	}
}

type dialFunc = func(context.Context, netip.AddrPort) (net.Conn, error)

// enter moves this thread to a network namespace. That needs CAP_SYS_ADMIN, unless it is there already.
func enter(ns netns.NsHandle) error {
	here, err := netns.Get()
	if err != nil {
		return err
	}
	defer here.Close()
	if here.Equal(ns) {
		return nil
	}
	return netns.Set(ns)
}
