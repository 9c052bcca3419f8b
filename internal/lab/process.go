//go:build linux

package lab

import (
	"cmp"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Start starts a command inside the host; the caller waits for it with cmd.Wait. The
// process is killed when the lab is closed or when this process dies. Start sets Pdeathsig
// in cmd.SysProcAttr. Use [Host.Spawn] or [Host.Run] unless you need the command's pipes.
func (h *Host) Start(cmd *exec.Cmd) error {
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, new(unix.SysProcAttr))
	cmd.SysProcAttr.Pdeathsig = unix.SIGKILL
	started := make(chan error)
	h.waiters.Go(func() {
		// For Pdeathsig the parent is the thread, so this one must stay until the child has
		// ended. It does not reap the child, since cmd.Wait does.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		pidfd := -1
		err := h.Do(func() (err error) {
			if err = cmd.Start(); err == nil {
				pidfd, err = unix.PidfdOpen(cmd.Process.Pid, 0)
			}
			return err
		})
		started <- err
		if err == nil {
			awaitExit(pidfd)
		}
	})
	if err := <-started; err != nil {
		return fmt.Errorf("lab: host %s: start %s: %w", h.name, cmd.Path, err)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.children = append(h.children, cmd.Process)
	return nil
}

// awaitExit waits until the process has ended, and does not reap it.
func awaitExit(pidfd int) {
	defer unix.Close(pidfd)
	for {
		err := unix.Waitid(unix.P_PIDFD, pidfd, nil, unix.WEXITED|unix.WNOWAIT, nil)
		if err != unix.EINTR {
			return
		}
	}
}

// killProcesses kills the host's processes and waits for them to exit.
func (h *Host) killProcesses() {
	h.mu.Lock()
	for _, p := range h.children {
		_ = p.Kill() // fails only if it has already ended
	}
	h.mu.Unlock()
	h.waiters.Wait()
}

// A Process is a command that runs in the background. Several goroutines may call its methods at once.
type Process struct {
	// Cmd is the command. Its ProcessState is valid once the process has ended. Do not call its Wait.
	Cmd *exec.Cmd

	output syncBuffer
	ended  chan struct{}
	err    error // valid once ended is closed
}

// Spawn starts a command like [Host.Start], and reaps it when it ends. It collects the standard output
// and the standard error, unless cmd redirects them. The command gets its own process group, so that
// Ctrl-C reaches only this process, which can then stop its children in order.
func (h *Host) Spawn(cmd *exec.Cmd) (*Process, error) {
	p := &Process{Cmd: cmd, ended: make(chan struct{})}
	if cmd.Stdout == nil {
		cmd.Stdout = &p.output
	}
	if cmd.Stderr == nil {
		cmd.Stderr = &p.output
	}
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, new(unix.SysProcAttr))
	cmd.SysProcAttr.Setpgid = true
	if err := h.Start(cmd); err != nil {
		return nil, err
	}
	go func() {
		defer close(p.ended)
		if err := cmd.Wait(); err != nil {
			p.err = fmt.Errorf("%s on %s: %w: %s", filepath.Base(cmd.Args[0]), h.name, err, strings.TrimSpace(p.Output()))
		}
	}()
	return p, nil
}

// Run runs a command in the host until it ends. It returns the command's output, and the error of
// [Process.Wait].
func (h *Host) Run(cmd *exec.Cmd) (output string, err error) {
	p, err := h.Spawn(cmd)
	if err != nil {
		return "", err
	}
	err = p.Wait()
	return p.Output(), err
}

// Output returns what the process has printed so far.
func (p *Process) Output() string { return p.output.String() }

// Signal sends a signal to the process. It fails if the process has ended.
func (p *Process) Signal(sig unix.Signal) error { return p.Cmd.Process.Signal(sig) }

// Ended returns a channel that is closed when the process has ended.
func (p *Process) Ended() <-chan struct{} { return p.ended }

// HasEnded reports whether the process has ended.
func (p *Process) HasEnded() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// Wait waits until the process has ended. Unless its exit status is 0, it returns an error that
// includes the output. It may be called more than once.
func (p *Process) Wait() error {
	<-p.ended
	return p.err
}

// Stop sends a signal and waits for the process, which it kills after the grace period. It returns the
// error of [Process.Wait], except that it is no error if a signal has ended the process.
func (p *Process) Stop(sig unix.Signal, grace time.Duration) error {
	_ = p.Signal(sig) // it may have ended already
	defer time.AfterFunc(grace, p.Kill).Stop()
	err := p.Wait()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && !exit.Exited() {
		return nil
	}
	return err
}

// Kill kills the process, unless it has ended, and waits for it.
func (p *Process) Kill() {
	_ = p.Signal(unix.SIGKILL)
	<-p.ended
}

// A syncBuffer is a buffer that may be read while it is written.
type syncBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}
