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
	// repairPeriod is how long a change can go unnoticed if the kernel sends no notice of it. A repair lists all
	// addresses and interfaces, so if it takes longer than quickRepair the period grows in proportion, up to
	// maxStretch times.
	repairPeriod = 10 * time.Second
	quickRepair  = time.Millisecond
	maxStretch   = 30
	// settlePeriod lets a burst of changes pass before they are handled: replacing a route
	// begins with removing it.
	settlePeriod = 100 * time.Millisecond
	// maxSettle ends the wait if changes never stop.
	maxSettle = time.Second
)

// Watch calls repair when those of the host's interfaces, addresses or routes have changed that concern the router,
// and now and then in any case. It logs repair's errors, and tries again after 10 s. It returns when ctx is done, which is
// not an error, or when repair returns os.ErrClosed. Call it once.
func (h *Host) Watch(ctx context.Context, repair func() error) error {
	h.setFollowed(true)
	defer h.setFollowed(false)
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
		hear(func() (bool, error) { return h.receiveNotices(notices) }, changed)
	}()
	defer func() {
		notices.Close()
		<-done
	}()
	for wait := repairPeriod; ; {
		awaitChange(ctx, changed, wait)
		if ctx.Err() != nil {
			return nil
		}
		began := time.Now()
		switch err := repair(); {
		case errors.Is(err, os.ErrClosed):
			return err
		case err != nil:
			h.cfg.Log.Warn("the network has changed, and the repair failed: it will be tried again", "err", err)
			wait = repairPeriod
		default:
			wait = repairPeriod * min(max(time.Since(began)/quickRepair, 1), maxStretch)
		}
	}
}

// hear reports the kernel's notices that concern the router, including lost ones, and finally that the socket is
// closed: then it returns nothing but errors.
func hear(receive func() (concern bool, err error), changed chan<- struct{}) {
	for failed := 0; failed < 2; {
		concern, err := receive()
		if err == nil || err == unix.ENOBUFS {
			failed = 0
		} else {
			failed++
		}
		if !concern {
			continue
		}
		select {
		case changed <- struct{}{}:
		default:
		}
	}
}

// awaitChange returns when something has changed and settled, when nothing has changed for
// a while, or when ctx is done.
func awaitChange(ctx context.Context, changed <-chan struct{}, wait time.Duration) {
	var deadline <-chan time.Time
	for ; ; wait = settlePeriod {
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
