package nodetest_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo/health"
	"github.com/carom-dpr/carom/loadinfo/resource"
)

func dial(t *testing.T, c *nodetest.Cluster, address string) net.Conn {
	conn, err := c.Dial(within(t, limit), "tcp", address)
	require.NoError(t, err)
	require.NoError(t, conn.SetDeadline(time.Now().Add(limit)))
	t.Cleanup(func() { conn.Close() })
	return conn
}

// A server stops gracefully, and then its node. Its slow request ends, new clients go to the peer, and nobody warns.
func TestGracefulStopCutsNoRequest(t *testing.T) {
	for name, dialled := range map[string]string{"redirected": "host0:80", "the control": "host1:80"} {
		bubble.Run(t, name, func(t *testing.T) {
			c := nodetest.New(t, 2, web(t))
			serve(t, c, 0, 80)
			slow := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				time.Sleep(10 * time.Second)
				fmt.Fprint(w, "late")
			})}
			go slow.Serve(c.Listen(1, 80))
			c.WaitReady()
			c.Node(0).Drain(node.StopServing)
			client := dial(t, c, dialled)
			fmt.Fprint(client, "GET / HTTP/1.0\r\n\r\n")
			time.Sleep(time.Second)
			require.Equal(t, dialled == "host0:80", c.Node(0).Status().Services["web"].RedirectedOut > 0)
			c.Node(0).Drain(0)

			stopped := make(chan error, 1)
			go func() { stopped <- errors.Join(slow.Shutdown(t.Context()), c.Node(1).Close()) }()
			time.Sleep(2 * time.Second)
			require.Equal(t, "host0", get(c, "host0"))
			require.Equal(t, "host0", get(c, "host1"))
			require.Empty(t, stopped)
			response, err := io.ReadAll(client)
			require.NoError(t, err)
			require.Regexp(t, "late$", string(response))
			require.NoError(t, <-stopped)
		})
	}
}

// In memory no state stays for the next node. So Close resets both ends of a redirected connection, which would hang.
func TestCloseResetsOnlyRedirectedConnections(t *testing.T) {
	for name, tt := range map[string]struct {
		dialled string
		closes  int
		isReset bool
	}{
		"entry host":     {"host0:80", 0, true},
		"serving host":   {"host0:80", 1, true},
		"not redirected": {"host1:80", 1, false},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			c := nodetest.New(t, 2, web(t))
			ln := c.Listen(1, 80)
			require.NoError(t, c.Node(0).WaitReady(within(t, limit)))
			require.Eventually(t, func() bool { return !c.Node(0).Status().Services["web"].Healthy }, limit, poll, "host0 has no server")
			client := dial(t, c, tt.dialled)
			server, err := ln.Accept()
			require.NoError(t, err)
			defer server.Close()

			require.NoError(t, c.Node(tt.closes).Close())
			for _, end := range []net.Conn{client, server} {
				end.SetReadDeadline(time.Now().Add(time.Second)) // A peer would take longer to give up a host.
				_, err := end.Read(make([]byte, 1))
				require.Error(t, err)
				require.Equal(t, tt.isReset, !os.IsTimeout(err), "%v: %v", end.LocalAddr(), err)
			}
		})
	}
}

// A trap makes a function of the program stuck, once it is set.
type trap struct {
	isSet, hasCaught atomic.Bool
	released         chan struct{}
}

func (p *trap) pass() {
	if p.isSet.Load() {
		p.hasCaught.Store(true)
		<-p.released
	}
}

// Write lets a log pass the trap.
func (p *trap) Write(b []byte) (int, error) {
	p.pass()
	return len(b), nil
}

// A hookedPicker calls a function before each pick.
type hookedPicker struct {
	lb.Picker
	onPick func()
}

func (p hookedPicker) Pick(f lb.Flow, now time.Duration) lb.Choice {
	p.onPick()
	return p.Picker.Pick(f, now)
}

func hookedPolicy(onBuild, onPick func()) lb.Policy {
	return lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
		onBuild()
		return hookedPicker{policies.LeastConnections{}.Build(s), onPick}
	})
}

// MoveAddr and LocalQuota need more of a kernel than these hosts have. Packages memnet and node test them.
func TestCloseGivesUpStuckFunctions(t *testing.T) {
	nothing := func() {}
	for name, tt := range map[string]struct {
		install func(*node.Config, *trap)
		// holdsLock says that other goroutines may wait for the function at a mutex, which stops a simulated clock.
		holdsLock bool
		// mayAbandon says that the router cannot end without the function.
		mayAbandon bool
	}{
		"Check": {install: func(c *node.Config, p *trap) {
			c.Services[0].Check = func(netip.AddrPort) health.Check {
				return func(context.Context) error { p.pass(); return nil }
			}
		}},
		"the maker of the Check": {install: func(c *node.Config, p *trap) {
			c.Services[0].Check = func(netip.AddrPort) health.Check { p.pass(); return nil }
		}},
		"Load": {holdsLock: true, install: func(c *node.Config, p *trap) {
			c.Services[0].Load = func() int { p.pass(); return 0 }
		}},
		"Meter": {holdsLock: true, install: func(c *node.Config, p *trap) {
			meter := resource.MeterFunc(func(time.Time) (resource.Use, error) { p.pass(); return resource.Use{Capacity: 1}, nil })
			c.Resources = resource.NewRegistry()
			require.NoError(t, c.Resources.Add(resource.Resource{Name: "seats", Meter: meter}))
		}},
		"Handler": {install: func(c *node.Config, p *trap) {
			c.Handler = http.HandlerFunc(func(http.ResponseWriter, *http.Request) { p.pass() })
		}},
		"Build": {holdsLock: true, install: func(c *node.Config, p *trap) {
			c.Services[0].Policy = hookedPolicy(p.pass, nothing)
		}},
		"Pick": {mayAbandon: true, holdsLock: true, install: func(c *node.Config, p *trap) {
			c.Services[0].Policy = hookedPolicy(nothing, p.pass)
		}},
		"Logger": {mayAbandon: true, holdsLock: true, install: func(c *node.Config, p *trap) {
			c.Logger = slog.New(slog.NewTextHandler(p, nil))
		}},
	} {
		if !tt.holdsLock {
			bubble.Run(t, name, func(t *testing.T) { closeWhileStuck(t, tt.install, tt.mayAbandon, 4*time.Second) })
			continue
		}
		t.Run(name, func(t *testing.T) {
			skip.RealClock(t)
			t.Parallel()
			closeWhileStuck(t, tt.install, tt.mayAbandon, limit) // The trap stays shut, so any return shows that Close gave up.
		})
	}
}

// closeWhileStuck closes a node that has redirected a connection, and whose program is then stuck in a trap.
func closeWhileStuck(t *testing.T, install func(*node.Config, *trap), mayAbandon bool, closeLimit time.Duration) {
	p := &trap{released: make(chan struct{})}
	cfg := node.Config{Services: []node.Service{{Name: "web", Port: 80}}}
	install(&cfg, p)
	c := nodetest.New(abandoningT{t}, 2, cfg)
	defer close(p.released)
	serve(t, c, 0, 80)
	server := serve(t, c, 1, 80)
	c.WaitReady()
	n := c.Node(0)
	n.Drain(node.StopServing)
	awaitServer(t, c, "host0", "host1")
	n.Drain(0)

	// Between them, these events make a router call each function.
	p.isSet.Store(true)
	go get(c, "host0")
	go c.Node(1).Call(t.Context(), "host0", "/", nil, nil)
	go n.Reconfigure(c.Config(0))
	server.Close()
	require.Eventually(t, p.hasCaught.Load, limit, poll)

	closed := make(chan error, 1)
	go func() { closed <- n.Close() }()
	select {
	case err := <-closed:
		if err != nil {
			require.True(t, mayAbandon, err)
			require.ErrorContains(t, err, abandoned)
		}
	case <-time.After(closeLimit):
		require.Fail(t, "Close does not return")
	}
}

const abandoned = "the router is abandoned"

// An abandoningT is a test whose cluster may end with a router that is abandoned.
type abandoningT struct{ *testing.T }

func (t abandoningT) Errorf(format string, args ...any) {
	require.Contains(t.T, fmt.Sprintf(format, args...), abandoned)
}
