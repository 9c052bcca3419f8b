//go:build linux

package lab

import (
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"
)

// Starve calls open with room for no file descriptor, then for one more each time, until it succeeds.
// So each of its steps fails once. Starve returns an error if open hides the cause, or if open or Close
// leaves a descriptor behind. The limit applies to the whole process: do not use it in parallel tests.
func Starve[T io.Closer](open func() (T, error)) error {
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
	before := descriptors()
	for limit := uint64(0); ; limit++ {
		err := errors.Join(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: limit, Max: usual.Max}),
			cycle(), syscall.Setrlimit(syscall.RLIMIT_NOFILE, &usual))
		switch left := descriptors() - before; {
		case left > 0:
			return fmt.Errorf("lab: %d descriptors are left after the result %v", left, err)
		case err == nil && limit == 0:
			return errors.New("lab: it succeeds without any descriptor")
		case !errors.Is(err, syscall.EMFILE):
			return err
		}
	}
}

func descriptors() int {
	list, _ := os.ReadDir("/proc/self/fd") // labs need /proc anyway
	return len(list)
}
