package lab

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	// patience is how long a client waits for each step. Where failures are expected, it has controlPatience.
	patience, controlPatience = time.Minute, 2 * time.Second
	// burstSize is the number of connections that show how load is spread.
	burstSize = 300
)

// A conn is a connection or UDP flow that a pod has greeted.
type conn struct {
	net.Conn
	node string // where the pod is
}

// A client dials in one way.
type client struct {
	network  string
	port     int
	from     net.IP // nil for the default
	patience time.Duration
	// resolve returns the addresses in the Service's status. If it is set, a client that an unlisted node refuses
	// dials a listed one. A refusal by a listed node is always a failure.
	resolve func() []string
}

var errAddressLost = errors.New("the pod sees another address than the client's")

func (c client) dial(node string) (*conn, error) {
	dialer := net.Dialer{Timeout: c.patience}
	isUDP := strings.HasPrefix(c.network, "udp")
	dialer.LocalAddr = &net.TCPAddr{IP: c.from}
	if isUDP {
		dialer.LocalAddr = &net.UDPAddr{IP: c.from}
	}
	addr := addrOf(node)
	if strings.HasSuffix(c.network, "6") {
		addr = "fd77::" + strings.TrimPrefix(node, "n")
	}
	raw, err := dialer.Dial(c.network, net.JoinHostPort(addr, fmt.Sprint(c.port)))
	if c.resolve != nil && errors.Is(err, syscall.ECONNREFUSED) {
		if listed := c.resolve(); len(listed) > 0 && !slices.Contains(listed, addr) {
			raw, err = dialer.Dial(c.network, net.JoinHostPort(listed[0], fmt.Sprint(c.port)))
		}
	}
	if err != nil {
		return nil, err
	}
	if isUDP {
		_, err = raw.Write([]byte("?"))
	}
	var served, seen string
	if err = errors.Join(err, raw.SetDeadline(time.Now().Add(c.patience))); err == nil {
		_, err = fmt.Fscanln(bufio.NewReader(raw), &served, &seen)
	}
	if own, _, _ := net.SplitHostPort(raw.LocalAddr().String()); err == nil && seen != own {
		err = errAddressLost
	}
	if err != nil {
		raw.Close()
		return nil, err
	}
	return &conn{raw, served}, nil
}

// following returns a client that follows a Service's status. Connections that ask at the same time share a request.
func (c client) following(t *testing.T, service string) client {
	var mu sync.Mutex
	var requested time.Time
	var listed []string
	c.resolve = func() []string {
		asked := time.Now()
		mu.Lock()
		defer mu.Unlock()
		if requested.Before(asked) {
			requested, listed = time.Now(), strings.Fields(listAddrs(t, service))
		}
		return listed
	}
	return c
}

func addrOf(node string) string { return "10.77.0." + strings.TrimPrefix(node, "n") }

// echo sends several full segments to the pod and back.
func (c *conn) echo(limit time.Duration) error {
	data := make([]byte, 4000)
	if err := c.SetDeadline(time.Now().Add(limit)); err != nil {
		return err
	}
	if _, err := c.Write(data); err != nil {
		return err
	}
	_, err := io.ReadFull(c, data)
	return err
}

// A tally says what has become of connections.
type tally struct {
	mu      sync.Mutex
	dialled int
	served  map[string]int // by node
	failed  map[string]int // by cause
	slow    int            // took more than a second to open
	longest time.Duration  // of those
	open    []*conn
}

func newTally() *tally { return &tally{served: make(map[string]int), failed: make(map[string]int)} }

// visit dials and counts. It returns nil after a failure.
func (t *tally) visit(c client, node string) *conn {
	began := time.Now()
	opened, err := c.dial(node)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.dialled++
	if err != nil {
		t.failed[causeOf(err)]++
		return nil
	}
	t.served[opened.node]++
	if took := time.Since(began); took > time.Second {
		t.slow, t.longest = t.slow+1, max(t.longest, took)
	}
	t.open = append(t.open, opened)
	return opened
}

func (t *tally) fail(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failed[causeOf(err)]++
}

func causeOf(err error) string {
	if failure, ok := errors.AsType[net.Error](err); ok && failure.Timeout() {
		return "timeout"
	}
	text := err.Error()
	return strings.TrimSpace(text[strings.LastIndex(text, ":")+1:])
}

func (t *tally) close() {
	for _, c := range t.open {
		c.Close()
	}
}

func (t *tally) String() string {
	text := fmt.Sprintf("%d dialled, served %d/%d/%d, failed %v", t.dialled, t.served["n1"], t.served["n2"], t.served["n3"], t.failed)
	if t.slow > 0 {
		text += fmt.Sprintf(", %d waited for up to %.0f s", t.slow, t.longest.Seconds())
	}
	return text
}

// burst opens connections, 100 a second, and keeps them until the test ends.
func (c client) burst(t *testing.T, count int, nodes ...string) *tally {
	result, tick := newTally(), time.Tick(10*time.Millisecond)
	t.Cleanup(result.close)
	var all sync.WaitGroup
	for i := range count {
		<-tick
		all.Go(func() { result.visit(c, nodes[i%len(nodes)]) })
	}
	all.Wait()
	return result
}

// stream opens 40 connections a second, until the function that it returns is called. Each exchanges data
// after a second, and ends.
func (c client) stream(t *testing.T, nodes ...string) (stop func() *tally) {
	result, done := newTally(), make(chan struct{})
	var all sync.WaitGroup
	all.Go(func() {
		for i, tick := 0, time.Tick(25*time.Millisecond); ; i++ {
			select {
			case <-done:
				return
			case <-tick:
			}
			all.Go(func() {
				if opened := result.visit(c, nodes[i%len(nodes)]); opened != nil {
					defer opened.Close()
					time.Sleep(time.Second)
					if err := opened.echo(c.patience); err != nil {
						result.fail(err)
					}
				}
			})
		}
	})
	stop = sync.OnceValue(func() *tally { close(done); all.Wait(); return result })
	t.Cleanup(func() { stop() })
	return stop
}

// requireShares requires that no connection has failed, and that each node's share is within its limits, in percent.
func (t *tally) requireShares(tb *testing.T, limits ...[2]int) {
	tb.Helper()
	require.Empty(tb, t.failed)
	for i, limit := range limits {
		share := 100 * float64(t.served[nodes[i]]) / float64(t.dialled)
		require.True(tb, float64(limit[0]) <= share && share <= float64(limit[1]), "%s serves %.1f %%, not %d to %d %%", nodes[i], share, limit[0], limit[1])
	}
}

// requireAlive requires that the connections still work, except those that one node served.
func (t *tally) requireAlive(tb *testing.T, except string) {
	tb.Helper()
	for _, c := range t.open {
		if c.node != except {
			require.NoError(tb, c.echo(2*patience), "served by %s", c.node)
		}
	}
}
