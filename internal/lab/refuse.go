//go:build linux

package lab

import (
	"encoding/binary"
	"fmt"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A Refusal makes a system call fail, as it does in a sandbox, or on a kernel that lacks a feature.
type Refusal struct {
	// Call is the number of the system call.
	Call uint32
	// Args limits the refusal to the calls that have these arguments, by position from 0.
	Args map[int]uint32
	// Err is what the call returns.
	Err unix.Errno
}

// NoSockets refuses the sockets of an address family, like a kernel that lacks it.
func NoSockets(family uint32) Refusal {
	return Refusal{Call: unix.SYS_SOCKET, Args: map[int]uint32{0: family}, Err: unix.EAFNOSUPPORT}
}

// NoNetlink refuses the sockets of a netlink protocol, like a kernel that lacks it.
func NoNetlink(protocol uint32) Refusal {
	return Refusal{Call: unix.SYS_SOCKET, Args: map[int]uint32{0: unix.AF_NETLINK, 2: protocol}, Err: unix.EPROTONOSUPPORT}
}

// Refuse applies the refusals for good to the calling thread, and to the programs that it executes. It locks the
// goroutine to its thread, so the thread ends with the goroutine.
func Refuse(refusals ...Refusal) error {
	runtime.LockOSThread()
	var filter []unix.SockFilter
	for _, r := range refusals {
		filter = append(filter, r.compile()...)
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW})
	_, err := installFilter(filter, 0)
	return err
}

// compile returns instructions that refuse the call, or else go on behind their end.
func (r Refusal) compile() []unix.SockFilter {
	// struct seccomp_data begins with the call's number, and has the arguments as 64-bit words.
	const offArgs = 16
	offLowHalf := 0
	if isBigEndian := binary.NativeEndian.Uint16([]byte{0, 1}) == 1; isBigEndian {
		offLowHalf = 4
	}
	wanted := map[int]uint32{0: r.Call}
	for i, value := range r.Args {
		wanted[offArgs+8*i+offLowHalf] = value
	}
	code := []unix.SockFilter{{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(r.Err)}}
	for offset, value := range wanted {
		code = append([]unix.SockFilter{
			{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: uint32(offset)},
			{Code: unix.BPF_JMP | unix.BPF_JEQ, K: value, Jf: uint8(len(code))},
		}, code...)
	}
	return code
}

// installFilter adds a seccomp filter to the calling thread, and returns the result of seccomp(2).
func installFilter(filter []unix.SockFilter, flags uintptr) (int, error) {
	_ = unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) // if this matters, the next call fails
	program := &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	result, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(program)))
	if errno != 0 {
		return 0, fmt.Errorf("lab: seccomp cannot intercept system calls: %w", errno)
	}
	return int(result), nil
}

// DoWithout is [Host.Do] on a new thread, to which a refusal applies. Goroutines that f starts are not affected.
func (h *Host) DoWithout(r Refusal, f func() error) error {
	result := make(chan error)
	go onDisposableThread(func() {
		err := Refuse(r)
		if err == nil {
			err = h.Do(f)
		}
		result <- err
	})
	return <-result
}
