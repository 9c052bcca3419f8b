package rawsyscall

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// Read is like unix.Read.
func Read(fd int, b []byte) (int, error) { return call(unix.SYS_READ, fd, b) }

// Write is like unix.Write.
func Write(fd int, b []byte) (int, error) { return call(unix.SYS_WRITE, fd, b) }

// ReadStart is like unix.Pread at the offset 0.
func ReadStart(fd int, b []byte) (int, error) { return call(unix.SYS_PREAD64, fd, b) }

func call(trap uintptr, fd int, b []byte) (int, error) {
	n, _, errno := unix.RawSyscall6(trap, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)), 0, 0, 0)
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}
