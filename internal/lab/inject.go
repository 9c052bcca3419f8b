//go:build linux

package lab

import (
	"fmt"
	"iter"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// errInjected is what a system call returns when an [Injection] makes it fail. No real call
// returns it, and no library has a special case for it.
const errInjected = unix.EHWPOISON

// An Injection makes the system calls fail that one place in this module causes.
type Injection struct {
	// Site names the calls that lead there, such as "bpf.Open bpf.attach link.AttachTCX".
	// It is empty if nothing fails.
	Site string

	t     skip.TB
	lines string       // the same with line numbers, which tell calls of one function apart
	seen  *[]Injection // the sites that the first run finds
}

// Injections tests error paths. The first Injection lets everything succeed, and notes from where
// its Do makes system calls. Then there is one for each of those sites:
//
//	for in := range lab.Injections(t) {
//		require.ErrorIs(t, in.Do(openAndClose), in.Err(), in.Site)
//	}
//
// The test fails if the loop's body leaves a file descriptor behind, so it must not be parallel.
// Calls of socket(2) never fail; [ExhaustDescriptors] is for those.
func Injections(t skip.TB) iter.Seq[Injection] {
	return func(yield func(Injection) bool) {
		t.Helper()
		var seen []Injection
		if !yield(Injection{t: t, seen: &seen}) {
			return
		}
		if len(seen) == 0 {
			t.Fatal("lab: there was no system call that could fail")
		}
		// Finalizers would close what the code forgets, so the collector runs only if it has to.
		defer debug.SetMemoryLimit(debug.SetMemoryLimit(512 << 20))
		defer debug.SetGCPercent(debug.SetGCPercent(-1))
		for _, in := range seen {
			before := openDescriptors()
			if !yield(in) {
				return
			}
			if left := countNew(openDescriptors(), before); left > 0 {
				t.Fatal(fmt.Sprintf("lab: %d descriptors are left after a failure in %s", left, in.Site))
			}
		}
	}
}

// Err returns the error of the failing system calls, or nil if nothing fails.
func (in Injection) Err() error {
	if in.Site == "" {
		return nil
	}
	return errInjected
}

// Do runs f on a new thread, and returns its error. Use [Host.Do] inside of f, not around it.
// Goroutines that f starts are not affected. f must not start processes.
func (in Injection) Do(f func() error) (err error) {
	in.t.Helper()
	var goroutine string
	var listener int
	ready, done := make(chan error), make(chan struct{})
	go onDisposableThread(func() {
		defer close(done)
		goroutine, _, _ = strings.Cut(string(debug.Stack()), "[")
		var setupErr error
		listener, setupErr = interceptSyscalls()
		ready <- setupErr
		if setupErr == nil {
			err = f()
		}
	})
	skip.Missing(in.t, <-ready)
	stacks := make([]byte, 1<<20)
	superviseSyscalls(listener, func() bool {
		_, stack, _ := strings.Cut(string(stacks[:runtime.Stack(stacks, true)]), "\n"+goroutine)
		stack, _, _ = strings.Cut(stack, "\ncreated by")
		names, lines := callSite(stack)
		if lines == "" {
			return false
		}
		isFirstRun := in.seen != nil
		if isFirstRun && !slices.ContainsFunc(*in.seen, func(s Injection) bool { return s.lines == lines }) {
			*in.seen = append(*in.seen, Injection{Site: names, t: in.t, lines: lines})
		}
		return lines == in.lines
	})
	<-done
	return err
}

// onDisposableThread runs f on a thread that ends afterwards, which the main thread would not.
func onDisposableThread(f func()) {
	runtime.LockOSThread()
	if unix.Gettid() != unix.Getpid() {
		f()
		return
	}
	moved := make(chan struct{})
	go onDisposableThread(func() { close(moved); f() })
	<-moved
	runtime.UnlockOSThread()
}

var receiverAndPath = regexp.MustCompile(`.*/|\(.*\)\.`)

// callSite reduces a stack trace to this module's functions and the foreign one that they called. It returns
// nothing for a test's own calls, and for those whose result is remembered for the whole process.
func callSite(stack string) (names, lines string) {
	if strings.Contains(stack, "FeatureTest") || strings.Contains(stack, "sync.OnceValue") || strings.Contains(stack, "time.initLocal") {
		return "", ""
	}
	// If bind(2) fails there, the netlink library closes its descriptor twice, the second time in a finalizer.
	if strings.Contains(stack, "/netlink/nl.") && strings.Contains(stack, "unix.Bind(") {
		return "", ""
	}
	// If a call fails there, that library leaves its descriptor to the garbage collector, which would look like a leak.
	if strings.Contains(stack, "mdlayher/socket.New(") {
		return "", ""
	}
	for rows := strings.Split(stack, "\n")[1:]; len(rows) >= 2; rows = rows[2:] {
		function, line := rows[0][:max(0, strings.LastIndex(rows[0], "("))], rows[1]
		switch {
		case strings.Contains(line, "_test.go:") || strings.Contains(function, "/lab.inNamespace"):
			if lines == "" {
				return "", ""
			}
			line, _, _ = strings.Cut(line, " +0x") // The compiler may inline a test's helper in only some of its callers.
			return names, lines + line
		case strings.HasPrefix(function, "github.com/carom-dpr/carom/"):
			names, lines = receiverAndPath.ReplaceAllString(function, "")+" "+names, lines+line
		case lines == "":
			names = receiverAndPath.ReplaceAllString(function, "")
		}
	}
	return names, lines
}

// interceptedSyscalls lists the calls that can be made to fail. Go must expect each of them to block:
// otherwise it could not stop the world while the call waits for its verdict.
var interceptedSyscalls = []uint32{
	unix.SYS_BPF, unix.SYS_IOCTL, unix.SYS_SETNS, unix.SYS_MOUNT, unix.SYS_FLOCK, unix.SYS_STATFS,
	unix.SYS_OPENAT, unix.SYS_MKDIRAT, unix.SYS_UNLINKAT, unix.SYS_RENAMEAT2,
	unix.SYS_BIND, unix.SYS_CONNECT, unix.SYS_LISTEN, unix.SYS_SETSOCKOPT, unix.SYS_GETSOCKOPT,
	unix.SYS_SENDTO, unix.SYS_SENDMSG, unix.SYS_SENDMMSG, unix.SYS_RECVFROM, unix.SYS_RECVMSG, unix.SYS_RECVMMSG,
}

// interceptSyscalls makes this thread's system calls wait for a verdict; see seccomp_unotify(2).
func interceptSyscalls() (listener int, err error) {
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}} // the call's number
	for i, call := range interceptedSyscalls {
		filter = append(filter, unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: call, Jt: uint8(len(interceptedSyscalls) - i)})
	}
	filter = append(filter,
		unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	return installFilter(filter, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER)
}

// superviseSyscalls gives verdicts until the thread ends, and closes the listener.
func superviseSyscalls(listener int, fails func() bool) {
	defer unix.Close(listener)
	for p := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}; p[0].Revents&unix.POLLHUP == 0; {
		if _, err := unix.Poll(p, -1); err != nil || p[0].Revents&unix.POLLIN == 0 {
			continue
		}
		// Both ioctls fail if a signal interrupts the call. It is then made again.
		var call [10]uint64 // struct seccomp_notif
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call))); errno != 0 {
			continue
		}
		verdict := struct {
			id, _        uint64
			errno, flags int32
		}{id: call[0], flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		if fails() {
			verdict.errno, verdict.flags = -int32(errInjected), 0
		}
		for errno := unix.EINTR; errno == unix.EINTR; {
			_, _, errno = unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&verdict)))
		}
	}
}
