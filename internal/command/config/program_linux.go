package config

import (
	"os"
	"os/exec"
	"runtime"

	"golang.org/x/sys/unix"
)

// startUnprivileged starts a program without capabilities. They belong to a thread, and cannot be taken back,
// so it sacrifices one. With no_new_privs, the kernel does not give them back to root's programs either.
func startUnprivileged(cmd *exec.Cmd) error {
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // for good: the thread ends with this goroutine
		if unix.Gettid() == os.Getpid() {
			// The main thread would never end. While it is locked here, the next attempt gets another.
			defer runtime.UnlockOSThread()
			started <- startUnprivileged(cmd)
			return
		}
		err := dropCapabilities()
		if err == nil {
			err = cmd.Start()
		}
		started <- err
	}()
	return <-started
}

// dropCapabilities drops those of this thread. The ambient ones go with the permitted ones.
func dropCapabilities() error {
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return os.NewSyscallError("prctl", err)
	}
	var none [2]unix.CapUserData
	return os.NewSyscallError("capset", unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]))
}
