package command

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// readTakeover reads whether this host takes over addresses of others, and the program that moves them.
func (s *settings) readTakeover(top *section) {
	takeover := true
	top.yes("takeover", &takeover)
	s.NoTakeover = !takeover
	top.duration("takeover_limit", &s.TakeoverLimit)
	top.scalar("move", func(text string) error {
		if err := isProgram(text); err != nil {
			return err
		}
		s.move = text
		s.Move = func(ctx context.Context, addr netip.Addr) error { return runMove(ctx, text, addr) }
		return nil
	})
}

// isProgram returns an error unless the path names an executable program.
func isProgram(path string) error {
	if !filepath.IsAbs(path) {
		return errors.New("give the absolute path of a program, such as /etc/carom/move")
	}
	if _, err := exec.LookPath(path); err != nil {
		return fmt.Errorf("%w: name an executable program", err)
	}
	return nil
}

const (
	// moveLimit is how long the program may take. If it hangs, it is killed and run again.
	moveLimit = time.Minute
	// The last lines of its output say why it failed.
	maxSaid, saidLines = 1024, 3
)

// runMove runs the program that moves an address to this host.
func runMove(ctx context.Context, program string, addr netip.Addr) error {
	ctx, cancel := context.WithTimeoutCause(ctx, moveLimit, fmt.Errorf("ended after %v", moveLimit))
	defer cancel()
	if err := runProgram(ctx, program, addr.String()); err != nil {
		return fmt.Errorf("move: %w", err)
	}
	return nil
}

// runProgram runs a program. When ctx is done, it kills the program and everything that it has started:
// otherwise they could still move the address away from its next holder.
func runProgram(ctx context.Context, program, arg string) error {
	var said ending
	cmd := exec.CommandContext(ctx, program, arg)
	cmd.Stdout, cmd.Stderr = &said, &said
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = time.Second // for background processes that keep its output open
	err := cmd.Run()
	if err == nil || errors.Is(err, exec.ErrWaitDelay) {
		return nil
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return fmt.Errorf("%s %s: %w: %s", program, arg, err, said.lines())
}

// An ending keeps the end of what is written to it.
type ending []byte

func (e *ending) Write(b []byte) (int, error) {
	all := append(*e, b...)
	*e = append((*e)[:0], all[max(0, len(all)-maxSaid):]...)
	return len(b), nil
}

// lines returns the last lines, joined to one.
func (e ending) lines() string {
	lines := strings.Split(strings.TrimSpace(string(e)), "\n")
	return strings.Join(lines[max(0, len(lines)-saidLines):], "; ")
}

// follows returns an error if these settings change something that needs a restart. The node checks
// its own settings.
func (s *settings) follows(old *settings) error {
	for _, f := range []struct {
		name     string
		was, now any
	}{
		{"dns", old.dns.String(), s.dns.String()},
		{"takeover", old.NoTakeover, s.NoTakeover},
		{"move", old.move, s.move},
		{"http", old.http, s.http},
		{"socket", old.socket, s.socket},
		{"state", old.state, s.state},
	} {
		if f.was != f.now {
			return fmt.Errorf("%s: %s: cannot change while the router runs: restart it", s.doc.place(f.name), f.name)
		}
	}
	return nil
}
