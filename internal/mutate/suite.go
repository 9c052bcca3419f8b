//go:build linux

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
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

// each calls f for all items, from several goroutines that each have a network of their own.
func each[T any](jobs int, items []T, f func(T)) error {
	queue := make(chan T, len(items))
	for _, item := range items {
		queue <- item
	}
	close(queue)
	var wg sync.WaitGroup
	errs := make([]error, max(1, jobs))
	for i := range errs {
		wg.Go(func() {
			if errs[i] = leaveNetwork(); errs[i] == nil {
				for item := range queue {
					f(item)
				}
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// A suite is the compiled tests of a package.
type suite struct {
	binary, dir, tmp string
	wrapper          string // if it is set, it runs the tests as root
	quick            time.Duration
	race             bool
	bpf              int // the number of mutants, if they are in a BPF program

	mu       sync.Mutex
	reaching map[int][]batch   // single tests, by the ID of a mutant that they reach
	noticed  map[[2]string]int // how many mutants a test has noticed in a function
	rejected map[string]bool   // the mutants with which a BPF program did not load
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
func newSuite(p *pkg, tmp string, sel *selection) (*suite, error) {
	binary, err := p.build(tmp, sel.locks)
	if err != nil {
		return nil, err
	}
	names, err := command(binary, "-test.list", sel.run).Output()
	if err != nil {
		return nil, err
	}
	if err := os.Chown(tmp, nobody, nobody); err != nil {
		return nil, err
	}
	s := &suite{
		binary: binary, dir: p.Dir, tmp: tmp, wrapper: sel.exec, quick: sel.quick, race: sel.locks,
		reaching: map[int][]batch{}, noticed: map[[2]string]int{}, rejected: map[string]bool{},
	}
	if sel.bpf {
		s.bpf = len(p.mutants)
		if err := p.compile(tmp, "trace", "_reached[id] = 1, 0"); err != nil {
			return nil, err
		}
	}
	return s, each(sel.jobs, strings.Fields(string(names)), s.trace)
}

// trace notes which mutants a test reaches.
func (s *suite) trace(name string) {
	b := batch{[]string{name}, time.Minute, 15 * time.Second}
	run := func() result {
		if s.bpf > 0 {
			return s.traceBPF(b)
		}
		return s.run(b, "trace")
	}
	r := run()
	if r.failed {
		log.Printf("%s failed without a mutant, and runs again: it is flaky, or the machine is busy", name)
		r = run()
	}
	if r.failed {
		log.Printf("%s is left out, since it fails without a mutant:\n%.1000s", name, strings.TrimSpace(reached.ReplaceAllString(r.output, "")))
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range reached.FindAllStringSubmatch(r.output, -1) {
		id, _ := strconv.Atoi(m[1])
		s.reaching[id] = append(s.reaching[id], batch{b.names, r.cpu, r.wall})
	}
}

// notices reports whether a test fails with a mutant. It runs the tests in growing batches,
// beginning with those that are fast or have noticed other mutants in the same function.
func (s *suite) notices(id int, function string) bool {
	cost := func(b batch) time.Duration {
		return b.cpu / time.Duration(1+10*s.noticed[[2]string{b.names[0], function}])
	}
	s.mu.Lock()
	tests := s.reaching[id]
	slices.SortFunc(tests, func(a, b batch) int { return cmp.Compare(cost(a), cost(b)) })
	s.mu.Unlock()
	for spent := time.Duration(0); len(tests) > 0 && (s.quick == 0 || spent < s.quick); {
		var b batch
		for ; len(tests) > 0 && (b.names == nil || b.cpu+tests[0].cpu < min(2*spent, time.Second)); tests = tests[1:] {
			b = batch{append(b.names, tests[0].names...), b.cpu + tests[0].cpu, b.wall + tests[0].wall}
		}
		if name, ok := s.fails(b, strconv.Itoa(id)); ok {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.noticed[[2]string{name, function}]++
			return true
		}
		spent += b.cpu
	}
	return false
}

// fails reports whether a batch fails because of a mutant, not because a test is flaky or
// the machine is busy: it must fail twice, and pass without the mutant in between.
func (s *suite) fails(b batch, mutant string) (test string, ok bool) {
	r := s.run(b, mutant)
	if m := failure.FindStringSubmatch(r.output); m != nil {
		b.names = m[1:]
	}
	if s.bpf > 0 && r.failed && strings.Contains(r.output, ": load program: ") {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.rejected[mutant] = true
		return "", true
	}
	if !r.failed || s.quick > 0 {
		return b.names[0], r.failed
	}
	if control := s.run(b, "none"); control.failed || r.hung && control.wall > r.wall/2 {
		return "", false
	}
	return b.names[0], s.run(b, mutant).failed
}

// run runs a batch with limits, since mutants may loop, hang or allocate without end.
func (s *suite) run(b batch, mutant string) result {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second+10*b.wall)
	defer cancel()
	limits := fmt.Sprintf(`ulimit -t %d && ulimit -d %d && exec "$0" "$@"`, 1+5*b.cpu/time.Second, maxMemory)
	if s.race { // the detector maps much memory, and crashes in synctest bubbles on several processors
		limits = `GORACE="halt_on_error=1 atexit_sleep_ms=0" exec "$0" "$@" -test.cpu=1`
	}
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
