package rpc

import (
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

// measureCPU runs f and returns how much processor time it took. Time spent waiting does not
// count, nor does time in which other threads ran: on a busy host that may be most of the
// time.
func measureCPU(f func()) time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	began := threadTime()
	f()
	return threadTime() - began
}

func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t) // each kernel has it
	return time.Duration(t.Nano())
}
