package network

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/vishvananda/netlink/nl"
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

// Follow calls repair when the host's interfaces, addresses or routes have changed, and every 10 s in any
// case. It logs repair's errors, and returns when ctx is done, which is not an error, or when repair returns
// os.ErrClosed. Call it once.
func (h *Host) Follow(ctx context.Context, repair func() error) error {
	return h.follow(ctx, h.changes, make(chan struct{}, 1), func() error {
		err := h.findExits()
		return errors.Join(err, repair())
	})
}

// follow calls repair after the notices of a socket, which it closes in the end, and after signals on changed.
func (h *Host) follow(ctx context.Context, notices *nl.NetlinkSocket, changed chan struct{}, repair func() error) error {
	done := make(chan struct{})
	go func() {
		defer close(done)
		hear(func() error { _, _, err := notices.Receive(); return err }, changed)
	}()
	defer func() {
		notices.Close()
		<-done
	}()
	for {
		h.awaitChange(ctx, changed)
		if ctx.Err() != nil {
			return nil
		}
		switch err := repair(); {
		case errors.Is(err, os.ErrClosed):
			return err
		case err != nil:
			h.cfg.Log.Warn("the network has changed, and the repair failed: it will be tried again", "err", err)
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
func (h *Host) awaitChange(ctx context.Context, changed <-chan struct{}) {
	var deadline <-chan time.Time
	for wait := h.repairAfter; ; wait = settlePeriod {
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
