//go:build linux

package lab

import (
	"flag"
	"os"
	"runtime"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Routers have real deadlines, and rightly fail open if they starve. So the tests of all processes share one budget for the
// machine: a test holds one of its shares while it has a lab. Each share is a lock on one byte of a file, which the kernel
// releases if the process dies.
const (
	budgetFile = "/run/carom-labs.lock"
	// turnByte is locked by the test whose turn it is, so that one that needs all shares gets them. The shares follow it.
	turnByte = 0
	// sharesPerProcessor keeps a third of the processors' time free. A lab mostly waits.
	sharesPerProcessor = 4
	// inheritVariable tells the children of a process that has had a share to take none: each runs on that of its test.
	// If it waited for its own, a test that waits for all shares would block both.
	inheritVariable = "CAROM_INHERITS_SHARE"
)

var (
	// turn keeps all but one of this process's waiting tests out of the kernel, where each would take a thread.
	turn sync.Mutex
	// holders has the names of the tests that hold shares.
	holders sync.Map

	inheritsShare = os.Getenv(inheritVariable) != ""
)

// ParallelByBudget lets the budget alone limit how many parallel tests run at once, unless the command line has -parallel.
// TestMain calls it before it runs the tests.
func ParallelByBudget() { _ = flag.Set("test.parallel", "1000") }

// Alone waits until no other test on this machine has a lab, and keeps it so until t and its subtests have ended. Call it
// before t, or a test above it, has a lab.
func Alone(t TB) {
	t.Helper()
	const toTheEnd = 0
	holdShares(t, func(file *os.File) error { return lockBytes(file, unix.F_OFD_SETLKW, turnByte+1, toTheEnd) })
}

// holdShare waits for one share, unless t or a test above it has any.
func holdShare(t TB) {
	t.Helper()
	for name, found := t.Name(), true; found; name, _, found = strings.CutLast(name, "/") {
		if _, isHolder := holders.Load(name); isHolder {
			return
		}
	}
	holdShares(t, lockAnyShare)
}

// holdShares waits for t's turn, calls lock, and keeps what that has locked until t ends.
func holdShares(t TB, lock func(*os.File) error) {
	t.Helper()
	if inheritsShare {
		return
	}
	failOn(t, os.Setenv(inheritVariable, "1"))
	turn.Lock()
	defer turn.Unlock()
	turnFile := openBudget(t)
	defer turnFile.Close()
	failOn(t, lockBytes(turnFile, unix.F_OFD_SETLKW, turnByte, 1))

	shares := openBudget(t)
	holders.Store(t.Name(), nil)
	t.Cleanup(func() {
		holders.Delete(t.Name())
		shares.Close()
	})
	failOn(t, lock(shares))
}

// lockAnyShare polls, since the kernel cannot wait for one of several locks.
func lockAnyShare(file *os.File) error {
	for {
		for share := range int64(sharesPerProcessor * runtime.NumCPU()) {
			if err := lockBytes(file, unix.F_OFD_SETLK, turnByte+1+share, 1); err != unix.EAGAIN {
				return err
			}
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func openBudget(t TB) *os.File {
	t.Helper()
	file, err := os.OpenFile(budgetFile, os.O_RDWR|os.O_CREATE, 0o600)
	failOn(t, err)
	return file
}

func lockBytes(file *os.File, command int, first, count int64) error {
	return unix.FcntlFlock(file.Fd(), command, &unix.Flock_t{Type: unix.F_WRLCK, Start: first, Len: count})
}
