package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"time"

	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/linux/sockdiag"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// A namespace is the network namespace of the thread that called into this package.
type namespace struct {
	handle netns.NsHandle // not open without /proc; all threads are then taken to be in one namespace
}

func currentNamespace() namespace {
	handle, _ := netns.Get()
	return namespace{handle}
}

// do calls f on a thread in the namespace. A panic in f is returned as an error.
func (ns namespace) do(f func() error) (err error) {
	ctx, cancel := panics.WithCancel(context.Background())
	defer cancel(nil)
	var thread panics.Group
	thread.Go(ctx, func() {
		runtime.LockOSThread()
		here := currentNamespace()
		defer here.close()
		if !ns.handle.IsOpen() || here.handle.Equal(ns.handle) {
			defer runtime.UnlockOSThread()
		} else if err = netns.Set(ns.handle); err != nil { // the thread stays locked, and ends with the goroutine
			err = fmt.Errorf("node: enter the caller's network namespace: %w", err)
			return
		}
		err = f()
	})
	thread.Wait()
	return cmp.Or(panics.Caught(ctx), err)
}

func (ns namespace) close() {
	if ns.handle.IsOpen() {
		ns.handle.Close()
	}
}

// isRouterRunning reports whether a router has this host. It only looks up one interface.
func isRouterRunning() bool { return errors.Is(refuseOtherRouter(), ErrRouterRunning) }

func isPortInUse(err error) bool { return errors.Is(err, unix.EADDRINUSE) }

// successorTUNName is the interface by which a program shows that it waits for the router. As with the
// router's own, only a privileged process can have it, and the kernel removes it when that process ends.
const successorTUNName = "carom-next"

// A successorMarker tells the running router that this process will open the next one.
type successorMarker struct{ tun *tun.Interface }

// claim creates the marker, unless another process has it. A failure only makes the running router end later.
func (p *successorMarker) claim() {
	if p.tun == nil && !isSuccessorWaiting() {
		p.tun, _ = tun.Open(successorTUNName)
	}
}

func (p *successorMarker) release() {
	if p.tun != nil {
		p.tun.Close()
		p.tun = nil
	}
}

func isSuccessorWaiting() bool { return hasInterface(successorTUNName) }

// kernelTraffic returns what the kernel knows about the data of a connection. c may be nil.
func kernelTraffic(c *net.TCPConn) (_ flowstate.Traffic, isKnown bool) {
	if c == nil {
		return flowstate.Traffic{}, false
	}
	return sockdiag.TrafficOf(tcpInfo(c)), true
}

// kernelRoundTrip returns the round-trip time that the kernel has measured on a connection, or 0 if it has none.
func kernelRoundTrip(c *net.TCPConn) time.Duration {
	return time.Duration(tcpInfo(c).Rtt) * time.Microsecond
}

// tcpInfo returns what the kernel knows of a connection. All of it is zero if the connection is closed.
func tcpInfo(c *net.TCPConn) *unix.TCPInfo {
	info := new(unix.TCPInfo)
	raw, err := c.SyscallConn()
	if err != nil {
		return info
	}
	_ = raw.Control(func(fd uintptr) {
		if known, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			info = known
		}
	})
	return info
}
