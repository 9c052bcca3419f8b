package bpf

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// A routerState is the map router_state, in shared memory: what this process tells the programs about itself.
type routerState struct {
	shared *datapathRouter
	origin uint64 // the kernel's monotonic clock, in nanoseconds, at start
	start  time.Time

	// lastBeat is the time of this process's last heartbeat, and steadySince that of the first one after the last gap.
	lastBeat, steadySince atomic.Uint64
}

func (r *routerState) open(m *ebpf.Map) error {
	page, err := unix.Mmap(m.FD(), 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return fmt.Errorf("map the heartbeat: %w", err)
	}
	if r.origin, err = monotonic(); err != nil {
		return errors.Join(err, unix.Munmap(page))
	}
	r.start = time.Now()
	r.shared = (*datapathRouter)(unsafe.Pointer(&page[0]))
	// A router may still send heartbeats while Close runs, so the memory is unmapped only when nobody
	// can use it any more.
	runtime.AddCleanup(r, func(page []byte) { _ = unix.Munmap(page) }, page)
	return nil
}

// monotonic returns the kernel's monotonic time in nanoseconds.
func monotonic() (uint64, error) {
	var now unix.Timespec
	err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now)
	return uint64(now.Nano()), wrap(err, "monotonic clock")
}

// longestGap is the longest time between two heartbeats for which the programs' clock counts as running.
const longestGap = 5 * time.Second

// writeHeartbeat uses Go's clock, which is the kernel's monotonic clock and needs no system call.
func (r *routerState) writeHeartbeat() {
	now := r.now()
	atomic.StoreUint64(&r.shared.Heartbeat, now)
	if time.Duration(now-r.lastBeat.Load()) > longestGap {
		r.steadySince.Store(now)
	}
	r.lastBeat.Store(now)
}

// steadyFor returns for how long heartbeats have come without a gap. They are the programs' clock. So a flow that seems
// to have been idle for longer may have sent all the time, while the router was stopped or frozen.
func (r *routerState) steadyFor() time.Duration {
	last := r.lastBeat.Load() // first, since steadySince is stored first
	now := r.now()
	if time.Duration(now-last) > longestGap {
		return 0
	}
	return time.Duration(now - r.steadySince.Load())
}

// failOpen leaves SYNs to the kernel until a heartbeat that is later by d.
func (r *routerState) failOpen(d time.Duration) {
	atomic.StoreUint64(&r.shared.FailOpenUntil, r.now()+uint64(d))
}

func (r *routerState) now() uint64 { return r.origin + uint64(time.Since(r.start)) }

// ticks returns the current time in ticks.
func (r *routerState) ticks() uint32 { return uint32(r.now() / uint64(tick)) }

// setInterfaces tells the datapath whether one of its interfaces is a bridge, and by which one the packets
// of peers arrive; 0 stands for any.
func (r *routerState) setInterfaces(bridged bool, node int) {
	value := uint32(0)
	if bridged {
		value = 1
	}
	atomic.StoreUint32(&r.shared.Bridged, value)
	atomic.StoreUint32(&r.shared.NodeIfindex, uint32(node))
}

// holdRedirected holds the packets of unknown flows that peers redirect here until a tick, unless they are held
// longer already.
func (r *routerState) holdRedirected(until uint32) {
	atomic.StoreUint32(&r.shared.HoldUntil, max(until, atomic.LoadUint32(&r.shared.HoldUntil)))
}
