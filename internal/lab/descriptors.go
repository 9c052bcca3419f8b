//go:build linux

package lab

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"syscall"
)

// ExhaustDescriptors calls open with a limit of no file descriptors, then of one more each time, until it
// succeeds. So each step of open fails once. It returns an error if that of open does not wrap EMFILE,
// or if open or Close leaks a descriptor. The limit applies to the whole process:
// do not use it in parallel tests.
func ExhaustDescriptors[T io.Closer](open func() (T, error)) error {
	cycle := func() error {
		c, err := open()
		if err != nil {
			return err
		}
		return c.Close()
	}
	var usual syscall.Rlimit
	// The first call lets the runtime and libraries set up what they keep.
	if err := errors.Join(cycle(), syscall.Getrlimit(syscall.RLIMIT_NOFILE, &usual)); err != nil {
		return err
	}
	before := openDescriptors()
	for limit := uint64(0); ; limit++ {
		err := errors.Join(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: limit, Max: usual.Max}),
			cycle(), syscall.Setrlimit(syscall.RLIMIT_NOFILE, &usual))
		switch left := countNew(openDescriptors(), before); {
		case left > 0:
			return fmt.Errorf("lab: %d descriptors leaked; the result was %v", left, err)
		case err == nil && limit == 0:
			return errors.New("lab: open succeeds without any descriptor")
		case !errors.Is(err, syscall.EMFILE):
			return err
		}
	}
}

// openDescriptors returns the open descriptors, each with its file.
func openDescriptors() map[string]bool {
	const folder = "/proc/self/fd/" // labs need /proc anyway
	list, _ := os.ReadDir(folder)
	open := make(map[string]bool)
	for _, fd := range list {
		var file [256]byte
		if n, err := syscall.Readlink(folder+fd.Name(), file[:]); err == nil {
			open[fd.Name()+" "+string(file[:n])] = true
		}
	}
	return open
}

// countNew returns how many descriptors were not open before. Others may have been closed meanwhile.
func countNew(open, before map[string]bool) int {
	maps.DeleteFunc(open, func(fd string, _ bool) bool { return before[fd] })
	return len(open)
}
