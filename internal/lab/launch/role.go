//go:build linux

package launch

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"reflect"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

// A Role is what a child process does: a pointer to a struct, which reaches the child as JSON.
type Role interface {
	// Run does the work. Its context is done when the parent stops the child.
	Run(ctx context.Context) error
}

// roleVariable is the environment variable with a child's role, such as {"node": {"ID": "h1"}}.
const roleVariable = "CAROM_BENCH_ROLE"

// roleName returns "node" for a *nodeRole.
func roleName(r Role) string { return strings.TrimSuffix(reflect.TypeOf(r).Elem().Name(), "Role") }

// Main returns at once unless this process is a child. Otherwise it fills in the one of the roles that the
// parent has chosen, runs it and exits.
func Main(roles ...Role) {
	spec := os.Getenv(roleVariable)
	if spec == "" {
		return
	}
	if err := runRole(spec, roles); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

func runRole(spec string, roles []Role) error {
	var byName map[string]json.RawMessage
	if err := json.Unmarshal([]byte(spec), &byName); err != nil {
		return fmt.Errorf("%s: %w", roleVariable, err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for _, r := range roles {
		if fields, ok := byName[roleName(r)]; ok {
			decoder := json.NewDecoder(bytes.NewReader(fields))
			decoder.DisallowUnknownFields() // Config.Program may be an older build, which must not ignore a setting.
			if err := decoder.Decode(r); err != nil {
				return fmt.Errorf("%s: %w", roleVariable, err)
			}
			return r.Run(ctx)
		}
	}
	return fmt.Errorf("%s: unknown role in %s", roleVariable, spec)
}

// A message is a line of a child's standard output.
type message[T any] struct {
	Ready  bool `json:",omitempty"`
	Report T    `json:",omitempty"`
}

var sending sync.Mutex

func send(m message[any]) {
	sending.Lock()
	defer sending.Unlock()
	_ = json.NewEncoder(os.Stdout).Encode(m) // if this fails the parent is gone, and this process ends too
}

// Ready tells the parent that this child is ready.
func Ready() { send(message[any]{Ready: true}) }

// ReadyWhen calls Ready as soon as isReady returns true. It tries at an interval, until ctx is done.
func ReadyWhen(ctx context.Context, interval time.Duration, isReady func() bool) {
	for !isReady() {
		if sleep(ctx, interval) != nil {
			return
		}
	}
	Ready()
}

// Report sends a value to the parent, which reads the last one with [Child.LastReport].
func Report(value any) { send(message[any]{Report: value}) }

// ReportEvery reports values at an interval, until ctx is done.
func ReportEvery[T any](ctx context.Context, interval time.Duration, value func() T) {
	for sleep(ctx, interval) == nil {
		Report(value())
	}
}

// Answer reports a value whenever the parent calls [Child.Ask]. It returns at once, and must be called before [Ready].
func Answer[T any](value func() T) {
	questions := make(chan os.Signal, 1)
	signal.Notify(questions, syscall.SIGUSR1)
	go func() {
		for range questions {
			Report(value())
		}
	}()
}

// roleCommand returns the command that runs a program in a role.
func roleCommand(program string, r Role) (*exec.Cmd, error) {
	spec, err := json.Marshal(map[string]Role{roleName(r): r})
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(program)
	cmd.Args[0] = roleName(r) // for errors, and for ps
	cmd.Env = append(os.Environ(), roleVariable+"="+string(spec))
	return cmd, nil
}

// A Child is a process in a host, which may send messages to this one.
type Child struct {
	*lab.Process
	host   *lab.Host
	inbox  inbox
	asking sync.Mutex // held until a question is answered, since two signals may arrive as one
}

func spawn(h *lab.Host, cmd *exec.Cmd) (_ *Child, err error) {
	child := &Child{host: h}
	child.inbox.ready = make(chan struct{})
	child.inbox.reported = make(chan struct{}, 1)
	cmd.Stdout = &child.inbox
	child.Process, err = h.Spawn(cmd)
	return child, err
}

// SpawnForTest starts a child with a role in a host of any lab, and does not wait for it. The child is killed when the test
// ends. If adjust is not nil, it may change the command first, except for its Stdout.
func SpawnForTest(t lab.TB, h *lab.Host, r Role, adjust func(*exec.Cmd)) *Child {
	t.Helper()
	cmd, err := roleCommand(self, r)
	if err != nil {
		t.Fatal(err)
	}
	if adjust != nil {
		adjust(cmd)
	}
	child, err := spawn(h, cmd)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(child.Kill)
	return child
}

// AwaitReady waits until the child has called [Ready]. It returns an error if the child ends without that.
func (c *Child) AwaitReady() error {
	select {
	case <-c.inbox.ready:
	case <-c.Ended():
	}
	if !c.inbox.isReady() {
		return errors.Join(errors.New("the child has ended before it was ready"), c.Wait())
	}
	return nil
}

// Ask waits for a fresh value from a child that reports only by [Answer], and decodes it. It returns an error if the
// child ends first.
func (c *Child) Ask(value any) error {
	c.asking.Lock()
	defer c.asking.Unlock()
	if err := c.Signal(syscall.SIGUSR1); err != nil {
		return err
	}
	select {
	case <-c.inbox.reported:
	case <-c.Ended():
		return errors.Join(errors.New("the child has ended without an answer"), c.Wait())
	}
	if !c.LastReport(value) {
		return fmt.Errorf("the child's answer is no %T", value)
	}
	return nil
}

// PID returns the child's process ID.
func (c *Child) PID() int { return c.Cmd.Process.Pid }

// LastReport decodes the child's last [Report] into value. It returns false if there is none yet.
func (c *Child) LastReport(value any) bool {
	c.inbox.mu.Lock()
	defer c.inbox.mu.Unlock()
	return json.Unmarshal(c.inbox.report, value) == nil
}

// An inbox is a child's standard output. It keeps what the messages there say.
type inbox struct {
	ready    chan struct{} // closed when the child is ready
	reported chan struct{} // has a token after a report, until Ask takes it

	mu      sync.Mutex
	partial []byte // of the next line
	report  json.RawMessage
}

func (in *inbox) Write(b []byte) (int, error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for piece := range bytes.Lines(b) {
		in.partial = append(in.partial, piece...)
		if !bytes.HasSuffix(piece, []byte("\n")) {
			break
		}
		var m message[json.RawMessage]
		_ = json.Unmarshal(in.partial, &m) // other lines are ignored
		in.partial = in.partial[:0]
		if m.Ready && !in.isReady() {
			close(in.ready)
		}
		if m.Report != nil {
			in.report = m.Report
			select {
			case in.reported <- struct{}{}:
			default:
			}
		}
	}
	return len(b), nil
}

func (in *inbox) isReady() bool {
	select {
	case <-in.ready:
		return true
	default:
		return false
	}
}
