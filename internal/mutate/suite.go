//go:build linux

package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	nobody    = 65534
	maxMemory = 2 << 20 // KiB
)

// leaveNetwork moves this goroutine, and the processes that it starts, into a new network
// namespace for good.
func leaveNetwork() error {
	runtime.LockOSThread()
	if err := syscall.Unshare(syscall.CLONE_NEWNET); err != nil {
		return fmt.Errorf("creating a network namespace needs root: %w", err)
	}
	return command("ip", "link", "set", "lo", "up").Run()
}

// A suite is the compiled tests of a package.
type suite struct {
	binary, dir, tmp string
	wrapper          string          // if it is set, it runs the tests as root
	reaching         map[int][]batch // single tests, by the ID of a mutant that they reach
	last             string          // the test that noticed a mutant last
}

// A batch is tests that run in one process, and the time that they take without a mutant.
type batch struct {
	names     []string
	cpu, wall time.Duration
}

// A result says how a batch ended.
type result struct {
	output       string
	cpu, wall    time.Duration
	failed, hung bool
}

var (
	reached = regexp.MustCompile(`reached mutant (\d+)`)
	failure = regexp.MustCompile(`--- FAIL: (\w+)`)
)

// newSuite compiles the tests, and runs each once to see which mutants it reaches.
func newSuite(p *pkg, tmp, wrapper string, slow time.Duration) (*suite, error) {
	binary, err := p.build(tmp)
	if err != nil {
		return nil, err
	}
	names, err := command(binary, "-test.list", "^(Test|Fuzz|Example)").Output()
	if err != nil {
		return nil, err
	}
	if err := os.Chown(tmp, nobody, nobody); err != nil {
		return nil, err
	}
	s := &suite{binary: binary, dir: p.Dir, tmp: tmp, wrapper: wrapper, reaching: map[int][]batch{}}
	for name := range strings.FieldsSeq(string(names)) {
		r := s.run(batch{[]string{name}, slow, time.Minute}, "trace")
		if r.cpu > slow {
			continue
		}
		if r.failed {
			log.Printf("%s is left out, since it fails without a mutant:\n%.1000s", name, strings.TrimSpace(reached.ReplaceAllString(r.output, "")))
			continue
		}
		for _, m := range reached.FindAllStringSubmatch(r.output, -1) {
			id, _ := strconv.Atoi(m[1])
			s.reaching[id] = append(s.reaching[id], batch{[]string{name}, r.cpu, r.wall})
		}
	}
	return s, nil
}

// notices reports whether a test fails with a mutant. It runs the fastest tests first, in
// growing batches.
func (s *suite) notices(id int) bool {
	cost := func(b batch) time.Duration {
		if b.names[0] == s.last { // neighbours tend to fail the same test
			return b.cpu / 20
		}
		return b.cpu
	}
	tests := s.reaching[id]
	slices.SortFunc(tests, func(a, b batch) int { return cmp.Compare(cost(a), cost(b)) })
	for budget := time.Duration(0); len(tests) > 0; budget += 50 * time.Millisecond {
		var b batch
		for ; len(tests) > 0 && (b.names == nil || b.cpu+tests[0].cpu < budget); tests = tests[1:] {
			b = batch{append(b.names, tests[0].names...), b.cpu + tests[0].cpu, b.wall + tests[0].wall}
		}
		if s.fails(b, strconv.Itoa(id)) {
			return true
		}
	}
	return false
}

// fails reports whether a batch fails because of a mutant, not because a test is flaky or
// the machine is busy: it must fail twice, and pass without the mutant in between.
func (s *suite) fails(b batch, mutant string) bool {
	r := s.run(b, mutant)
	if !r.failed {
		return false
	}
	if m := failure.FindStringSubmatch(r.output); m != nil {
		s.last, b.names = m[1], m[1:]
	}
	if control := s.run(b, "none"); control.failed || r.hung && control.wall > r.wall/2 {
		return false
	}
	return s.run(b, mutant).failed
}

// run runs a batch with limits, since mutants may loop, hang or allocate without end.
func (s *suite) run(b batch, mutant string) result {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second+10*b.wall)
	defer cancel()
	limits := fmt.Sprintf(`ulimit -t %d && ulimit -d %d && exec "$0" "$@"`, 1+5*b.cpu/time.Second, maxMemory)
	cmd := exec.CommandContext(ctx, "sh", "-c", limits, s.binary, "-test.failfast", "-test.run", "^("+strings.Join(b.names, "|")+")$")
	cmd.Dir, cmd.WaitDelay = s.dir, time.Second
	// Property tests must do the same in each run, and need not simplify what they find.
	cmd.Env = append(os.Environ(), "CAROM_MUTANT="+mutant, "TMPDIR="+s.tmp, "RAPID_SEED=1", "RAPID_SHRINKTIME=0s", "RAPID_NOFAILFILE=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}, Pdeathsig: syscall.SIGKILL}
	if s.wrapper != "" {
		cmd.Args, cmd.SysProcAttr.Credential = slices.Insert(cmd.Args, 3, s.wrapper), nil
	}
	start := time.Now()
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		return result{output: err.Error(), failed: true}
	}
	return result{string(out), cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime(), time.Since(start), err != nil, ctx.Err() != nil}
}
