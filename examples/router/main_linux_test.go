package main

import (
	"bufio"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// childVariable makes this test's executable the program.
const childVariable = "CAROM_ROUTER_CHILD"

// stuckLogVariable gives the program a log that takes no more lines.
const stuckLogVariable = "CAROM_ROUTER_STUCK_LOG"

// blockStderr replaces the standard error by a full pipe.
func blockStderr() {
	ends := make([]int, 2)
	must(0, unix.Pipe(ends))
	size := must(unix.FcntlInt(uintptr(ends[1]), unix.F_GETPIPE_SZ, 0))
	must(unix.Write(ends[1], make([]byte, size)))
	must(0, unix.Dup3(ends[1], unix.Stderr, 0))
}

func TestMain(m *testing.M) {
	if os.Getenv(stuckLogVariable) != "" {
		blockStderr()
	}
	if os.Getenv(childVariable) != "" {
		main()
		return
	}
	lab.ParallelByBudget()
	os.Exit(m.Run())
}

// waitLimit ends a test that hangs; no result depends on it.
const waitLimit = 30 * time.Second

// Three hosts know only the first one's address, and clients dial only that one. A fourth host has no server.
func TestThreeHosts(t *testing.T) {
	t.Parallel()
	for _, rpFilter := range []string{"1", "2"} {
		t.Run("rp_filter "+rpFilter, func(t *testing.T) {
			t.Parallel()
			l := lab.NewForTest(t)
			add := func(name string, n int) *lab.Host {
				h := addHost(t, l, name, n)
				for _, where := range []string{"all", "default", "eth0"} {
					require.NoError(t, h.SetSysctl("net.ipv4.conf."+where+".rp_filter", rpFilter))
				}
				return h
			}
			client, a := add("client", 101), add("a", 1)
			frontends := a.Addrs()
			routers := []*lab.Process{start(t, a), start(t, add("b", 2)), start(t, add("c", 3)), startRouter(t, add("d", 4))}

			var local []*connection
			for _, frontend := range frontends {
				servedBy := make(map[string]*connection) // all connections stay open, as load
				for deadline := time.Now().Add(waitLimit); len(servedBy) < 3; time.Sleep(100 * time.Millisecond) {
					require.True(t, time.Now().Before(deadline), "only these served %v: %v\n%s", frontend, servedBy, routers[0].Output())
					c := dial(t, client, frontend)
					servedBy[c.host] = c
				}
				for _, c := range servedBy {
					c.transfer(t)
				}
				local = append(local, servedBy["a"])
			}
			for _, r := range routers {
				require.False(t, r.HasEnded())
				requireNoWarnings(t, r)
			}

			routers[0].Kill()
			for i, frontend := range frontends {
				local[i].transfer(t)
				for range 10 {
					require.Equal(t, "a", dial(t, client, frontend).host)
				}
			}
		})
	}
}

// Only the dialled host has a firewall. It bans a stranger, whom no peer may serve.
func TestEntryHostsFirewallApplies(t *testing.T) {
	t.Parallel()
	l, client, a := newLab(t)
	stranger := addHost(t, l, "stranger", 102)
	a.Nft(t, "table ip filter { chain input { type filter hook input priority filter; ip saddr 10.0.0.102 reject with tcp reset; }; }")
	start(t, a)
	start(t, addHost(t, l, "b", 2))

	dialUntil(t, client, a.Addr4(), "b")
	for range 10 {
		dial(t, client, a.Addr4()) // These stay open, so the policy chooses now one host, and now the other.
		_, err := stranger.DialContext(t.Context(), "tcp", "10.0.0.1:80")
		require.ErrorIs(t, err, unix.ECONNREFUSED)
	}
}

// requireNoWarnings allows only the warning of a host that hears no peer, since on a busy machine the peers start late.
func requireNoWarnings(t *testing.T, router *lab.Process) {
	t.Helper()
	for line := range strings.Lines(router.Output()) {
		if !strings.Contains(line, "event=host-deaf") {
			require.NotRegexp(t, "WARN|ERROR|dpr:", line)
		}
	}
}

// start runs a server and the program on a host until the test ends.
func start(t *testing.T, h *lab.Host) *lab.Process {
	startServer(t, h)
	return startRouter(t, h)
}

// startServer runs a server that greets with the host's name and the client's address, and then echoes. It returns a
// function that closes its listeners.
func startServer(t *testing.T, h *lab.Host) (stop func()) {
	var listeners []net.Listener
	stop = func() {
		for _, ln := range listeners {
			ln.Close()
		}
	}
	t.Cleanup(stop)
	for _, network := range []string{"tcp4", "tcp6"} {
		ln, err := h.Listen(network, ":80")
		require.NoError(t, err)
		listeners = append(listeners, ln)
		go func() {
			for c, err := ln.Accept(); err == nil; c, err = ln.Accept() {
				go func() {
					defer c.Close()
					fmt.Fprintln(c, h.Name(), c.RemoteAddr())
					io.Copy(c, c)
				}()
			}
		}()
	}
	return stop
}

func startRouter(t *testing.T, h *lab.Host, env ...string) *lab.Process {
	cmd := exec.Command("/proc/self/exe", "10.0.0.1", h.Addr4().String(), h.Addr6().String())
	cmd.Env = append(os.Environ(), childVariable+"=1", "CAROM_KEY=the key of a test's cluster")
	cmd.Env = append(cmd.Env, env...)
	log := logtest.New(t, h.Name())
	router := h.SpawnForTest(t, cmd)
	t.Cleanup(func() { fmt.Fprint(log, router.Output()) })
	return router
}

type connection struct {
	net.Conn
	host string // that serves it
}

func dial(t *testing.T, client *lab.Host, frontend netip.Addr) *connection {
	t.Helper()
	c, err := client.DialFromOwnPort(t.Context(), "tcp", netip.AddrPortFrom(frontend, 80).String())
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(waitLimit)))
	greeting, err := bufio.NewReader(c).ReadString('\n')
	require.NoError(t, err)
	host, seen, _ := strings.Cut(strings.TrimSpace(greeting), " ")
	require.Equal(t, c.LocalAddr().String(), seen)
	return &connection{c, host}
}

// transfer sends some megabytes, and requires that the same come back.
func (c *connection) transfer(t *testing.T) {
	t.Helper()
	c.echo(t, 4<<20)
}

func (c *connection) echo(t *testing.T, size int) {
	t.Helper()
	sent := make([]byte, size)
	rand.Read(sent)
	require.NoError(t, c.SetDeadline(time.Now().Add(waitLimit)))
	go c.Write(sent)
	received := make([]byte, len(sent))
	_, err := io.ReadFull(c, received)
	require.NoError(t, err, "%v, served by %s", c.RemoteAddr(), c.host)
	require.Equal(t, sha256.Sum256(sent), sha256.Sum256(received))
}

func TestAMissingKeyIsNamed(t *testing.T) {
	for _, key := range []string{"", "short"} {
		cmd := exec.Command("/proc/self/exe", "127.0.0.1", "127.0.0.1")
		cmd.Env = append(os.Environ(), childVariable+"=1", "CAROM_KEY="+key)
		output, err := cmd.CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(output), "CAROM_KEY is missing or too short")
	}
}

// dialUntil opens connections, which stay open as load, until a host serves one.
func dialUntil(t *testing.T, client *lab.Host, frontend netip.Addr, host string) *connection {
	t.Helper()
	for deadline := time.Now().Add(waitLimit); ; time.Sleep(100 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "%s serves nothing", host)
		if c := dial(t, client, frontend); c.host == host {
			return c
		}
	}
}

func prefixes(network, host int) []netip.Prefix {
	return []netip.Prefix{
		netip.MustParsePrefix(fmt.Sprintf("10.0.%d.%d/24", network, host)),
		netip.MustParsePrefix(fmt.Sprintf("fd00:%d::%d/64", network, host)),
	}
}

// addHost adds the host with a number. It has the same MAC address each time, as a machine has after a reboot.
func addHost(t *testing.T, l *lab.Lab, name string, n int) *lab.Host {
	h, err := l.AddHostWithPorts(name, lab.Port{Addrs: prefixes(0, n), MAC: net.HardwareAddr{2, 0, 0, 0, 0, byte(n)}})
	require.NoError(t, err)
	return h
}

// newLab returns a lab with a client, and the host a that it dials.
func newLab(t *testing.T) (l *lab.Lab, client, a *lab.Host) {
	l = lab.NewForTest(t)
	return l, addHost(t, l, "client", 101), addHost(t, l, "a", 1)
}

// The stall is long enough for the peer's load table to take the host for down.
func TestConnectionsSurviveAStall(t *testing.T) {
	t.Parallel()
	for i, role := range []string{"entry host", "serving host"} {
		t.Run(role, func(t *testing.T) {
			t.Parallel()
			l, client, a := newLab(t)
			routers := []*lab.Process{start(t, a), start(t, addHost(t, l, "b", 2))}
			redirected := redirectToB(t, client, a)

			require.NoError(t, routers[i].Signal(syscall.SIGSTOP))
			time.AfterFunc(8*time.Second, func() { routers[i].Signal(syscall.SIGCONT) })
			for _, c := range redirected {
				c.transfer(t)
			}
		})
	}
}

func TestAPeerBehindAGatewayGetsNothing(t *testing.T) {
	t.Parallel()
	l, client, a := newLab(t)
	far, err := l.AddHostWithPorts("far", lab.Port{Segment: "far", Addrs: prefixes(1, 3)})
	require.NoError(t, err)
	_, err = l.AddRouter("gateway", lab.Port{Addrs: prefixes(0, 254)}, lab.Port{Segment: "far", Addrs: prefixes(1, 254)})
	require.NoError(t, err)
	everywhere := netip.MustParsePrefix("0.0.0.0/0")
	require.NoError(t, a.AddRoute(everywhere, prefixes(0, 254)[0].Addr()))
	require.NoError(t, far.AddRoute(everywhere, prefixes(1, 254)[0].Addr()))
	router := start(t, a)
	start(t, addHost(t, l, "b", 2))
	start(t, far)

	const why = `peer "10.0.1.3" gets no connections`
	require.Eventually(t, func() bool { return strings.Contains(router.Output(), why) }, waitLimit, 100*time.Millisecond)
	redirectToB(t, client, a)
	require.Equal(t, 1, strings.Count(router.Output(), why))
}
