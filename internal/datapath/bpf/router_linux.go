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

// A routerState is what this process tells the datapath about itself, in shared memory.
type routerState struct {
	shared *datapathRouter
	origin uint64 // the kernel's monotonic clock, in nanoseconds, at start
	start  time.Time
}

func (h *routerState) open(m *ebpf.Map) error {
	page, err := unix.Mmap(m.FD(), 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return fmt.Errorf("map the heartbeat: %w", err)
	}
	if h.origin, err = monotonic(); err != nil {
		return errors.Join(err, unix.Munmap(page))
	}
	h.start = time.Now()
	h.shared = (*datapathRouter)(unsafe.Pointer(&page[0]))
	// A router may still beat while Close runs, so the memory is unmapped only when nobody
	// can use it any more.
	runtime.AddCleanup(h, func(page []byte) { _ = unix.Munmap(page) }, page)
	return nil
}

// monotonic returns the kernel's monotonic time in nanoseconds.
func monotonic() (uint64, error) {
	var now unix.Timespec
	err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now)
	return uint64(now.Nano()), wrap(err, "monotonic clock")
}

// writeHeartbeat uses Go's clock, which is the kernel's monotonic clock and needs no system call.
func (h *routerState) writeHeartbeat() { atomic.StoreUint64(&h.shared.Heartbeat, h.now()) }

// failOpen leaves SYNs to the kernel until a beat comes that is later by d.
func (h *routerState) failOpen(d time.Duration) {
	atomic.StoreUint64(&h.shared.FailOpenUntil, h.now()+uint64(d))
}

func (h *routerState) now() uint64 { return h.origin + uint64(time.Since(h.start)) }

// ticks returns the current time in the unit of flows.
func (h *routerState) ticks() uint32 { return uint32(h.now() / uint64(tick)) }

// setInterfaces tells the datapath whether one of its interfaces is a bridge, and by which one the packets
// of peers arrive; 0 stands for any.
func (h *routerState) setInterfaces(bridged bool, node int) {
	value := uint32(0)
	if bridged {
		value = 1
	}
	atomic.StoreUint32(&h.shared.Bridged, value)
	atomic.StoreUint32(&h.shared.NodeIfindex, uint32(node))
}

// holdRedirected makes packets of unknown flows that peers redirect here wait until a time, in the unit of
// flows, unless they wait longer already.
func (h *routerState) holdRedirected(until uint32) {
	atomic.StoreUint32(&h.shared.HoldUntil, max(until, atomic.LoadUint32(&h.shared.HoldUntil)))
}
