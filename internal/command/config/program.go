package config

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/inspect/events"
)

// checkProgram returns an error unless the path names an executable program.
func checkProgram(path string) error {
	if !filepath.IsAbs(path) {
		return errors.New("give the absolute path of a program, such as /etc/carom/move")
	}
	_, err := exec.LookPath(path)
	if failed, ok := errors.AsType[*exec.Error](err); ok {
		return fmt.Errorf("%w: name an executable program", withoutPath(failed.Err))
	}
	return err
}

// checkProgramAlone is checkProgram for a field that takes no arguments. A path may have spaces, so the text counts as
// a command line only if there is no such program. The advice then says where the arguments belong.
func checkProgramAlone(path, advice string) error {
	err := checkProgram(path)
	isCommandLine := len(strings.Fields(path)) > 1 || shellSyntax.MatchString(path)
	if errors.Is(err, fs.ErrNotExist) && isCommandLine {
		return errors.New("no shell reads this, so all of it is taken for a program's path, and there is no such file: " + advice)
	}
	return err
}

// addProgram records a program that the router is to run.
func (d *document) addProgram(key, file string) {
	d.programs = append(d.programs, file)
	d.warnOfWriters(key, file)
}

// warnOfWriters warns if other users can change a program or what it obeys, or put another file in its place. They
// could then act as the router's user, who can read the cluster's key.
func (d *document) warnOfWriters(key, file string) {
	if text := describeWriters(file); text != "" {
		d.warn(key, text)
	}
}

// warnOfArguments is warnOfWriters for the arguments that name files, such as an interpreter's script. Sockets,
// devices and folders are often meant to be written.
func (d *document) warnOfArguments(key string, args []string) {
	for _, arg := range slices.Compact(slices.Sorted(slices.Values(args))) { // Each costs many system calls.
		if _, value, ok := strings.Cut(arg, "="); ok && strings.HasPrefix(arg, "-") {
			arg = value
		}
		if info, err := os.Stat(arg); err == nil && filepath.IsAbs(arg) && info.Mode().IsRegular() {
			d.warnOfWriters(key, arg)
		}
	}
}

// describeWriters returns the warning of warnOfWriters, or "".
func describeWriters(file string) string {
	file, _ = filepath.Abs(file)
	target, _ := filepath.EvalSymlinks(file)
	for _, path := range []string{file, target} {
		for ; filepath.IsAbs(path) && path != filepath.Dir(path); path = filepath.Dir(path) {
			if who := otherWriters(path); who != "" {
				return fmt.Sprintf("%s can write to %q, and so run any program as the router's user: run chown root and chmod go-w", who, path)
			}
		}
	}
	return ""
}

// otherWriters says who can change a file or folder besides root and this user, or "" if nobody can.
func otherWriters(path string) string {
	info, err := os.Stat(path)
	if err != nil {
		return ""
	}
	owner := info.Sys().(*syscall.Stat_t)
	switch mode := info.Mode(); {
	case owner.Uid != 0 && int(owner.Uid) != os.Geteuid():
		return fmt.Sprintf("user %d", owner.Uid)
	case mode.IsDir() && mode&fs.ModeSticky != 0: // others may only add files
	case mode&0o002 != 0:
		return "all users of this host"
	case mode&0o020 != 0 && owner.Gid != 0:
		return fmt.Sprintf("group %d", owner.Gid)
	}
	return ""
}

// A program is one that the configuration names.
type program struct {
	path string
	args []string
	// about is the address that it is run for. Errors name that and not the arguments, which may be secret.
	about string
	// unprivileged keeps the router's capabilities from it.
	unprivileged bool
}

// run runs the program. When ctx is done, it kills the program and everything that it has started:
// otherwise they could still move an address away from its next holder.
func (p *program) run(ctx context.Context) error {
	var output tailBuffer
	cmd := exec.CommandContext(ctx, p.path, p.args...)
	cmd.Stdout = &output
	cmd.Stderr = &output
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = time.Second // for background processes that keep its output open
	start := cmd.Start
	if p.unprivileged {
		start = func() error { return startUnprivileged(cmd) }
	}
	err := start()
	if err == nil {
		err = cmd.Wait()
	}
	if err == nil || errors.Is(err, exec.ErrWaitDelay) {
		return nil
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return &events.OutputError{Err: fmt.Errorf("%s %s: %w", p.path, p.about, err), Output: output.lines()}
}

// The last lines of a program's output say why it failed.
const (
	maxOutput   = 1024 // bytes
	outputLines = 3
)

// A tailBuffer keeps the end of what is written to it.
type tailBuffer []byte

func (e *tailBuffer) Write(b []byte) (int, error) {
	all := append(*e, b...)
	*e = append((*e)[:0], all[max(0, len(all)-maxOutput):]...)
	return len(b), nil
}

// lines returns the last lines, joined to one.
func (e tailBuffer) lines() string {
	lines := strings.Split(strings.TrimSpace(string(e)), "\n")
	return strings.Join(lines[max(0, len(lines)-outputLines):], "; ")
}
