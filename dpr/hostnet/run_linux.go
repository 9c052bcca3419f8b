package hostnet

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// repairPeriod is how long a change can go unnoticed if the kernel's notice was lost.
	repairPeriod = 10 * time.Second
	// settlePeriod lets a burst of changes pass before they are handled: replacing a route
	// begins with removing it.
	settlePeriod = 100 * time.Millisecond
	// maxSettle ends the wait if changes never stop.
	maxSettle = time.Second
)

// Run follows the host's interfaces, addresses and routes until ctx is done, which is not
// an error. When an interface is deleted and created again with the same name, Run captures
// on it again. It updates the paths to peers, and removes the NAT entries of flows that
// are over. Call it once.
func (n *Net) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var sweeping sync.WaitGroup
	sweeping.Go(func() { n.sweepTable(ctx) })
	defer sweeping.Wait()
	defer cancel()
	changed := make(chan struct{}, 1)
	done := make(chan struct{})
	go func() {
		defer close(done)
		hear(func() error { _, _, err := n.changes.Receive(); return err }, changed)
	}()
	defer func() {
		n.changes.Close()
		<-done
	}()
	for {
		n.awaitChange(ctx, changed)
		if ctx.Err() != nil {
			return nil
		}
		n.mu.Lock()
		if n.closed {
			n.mu.Unlock()
			return fmt.Errorf("hostnet: Run: %w", os.ErrClosed)
		}
		err := errors.Join(n.followNICs(), n.syncPeers())
		n.mu.Unlock()
		if err != nil {
			n.cfg.Log.Warn("hostnet: repair failed, will be tried again", "err", err)
		}
	}
}

// hear reports the kernel's notices, including lost ones, and finally that the socket is
// closed: then it returns nothing but errors.
func hear(receive func() error, changed chan<- struct{}) {
	for failed := 0; failed < 2; {
		if err := receive(); err == nil || err == unix.ENOBUFS {
			failed = 0
		} else {
			failed++
		}
		select {
		case changed <- struct{}{}:
		default:
		}
	}
}

// awaitChange returns when something has changed and settled, when nothing has changed for
// long, or when ctx is done.
func (n *Net) awaitChange(ctx context.Context, changed <-chan struct{}) {
	var deadline <-chan time.Time
	for wait := n.repairAfter; ; wait = settlePeriod {
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
			return
		case <-deadline:
			return
		case <-changed:
		}
		if deadline == nil {
			deadline = time.After(maxSettle)
		}
	}
}
