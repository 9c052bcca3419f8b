//go:build linux

package lab

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// echo sends size bytes and returns how many come back.
func echo(t *testing.T, h *Host, address string, size int) int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	c, err := h.DialContext(ctx, "tcp", address)
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.SetDeadline(time.Now().Add(time.Minute)))
	sent := make(chan error, 1)
	go func() {
		_, err := c.Write(make([]byte, size))
		sent <- errors.Join(err, c.(*net.TCPConn).CloseWrite())
	}()
	n, err := io.Copy(io.Discard, c)
	require.NoError(t, err)
	require.NoError(t, <-sent)
	return int(n)
}

func TestOwnPortIsNotShared(t *testing.T) {
	l := NewForTest(t)
	h, err := l.AddHost("a", netip.MustParsePrefix("10.1.0.1/24"))
	require.NoError(t, err)
	require.NoError(t, h.SetSysctl("net.ipv4.ip_local_port_range", "20000 20001"))
	h.ListenForTest(t, "tcp", ":80")

	// countPorts dials three addresses, and returns how many of the connections have got a port.
	countPorts := func(dial func(context.Context, string, string) (net.Conn, error)) (n int) {
		for _, address := range []string{"127.0.0.1:80", "127.0.0.2:80", "127.0.0.3:80"} {
			if c, err := dial(t.Context(), "tcp", address); err == nil {
				t.Cleanup(func() { c.Close() })
				n++
			}
		}
		return n
	}
	require.Equal(t, 2, countPorts(h.DialFromOwnPort))
	require.NoError(t, h.SetSysctl("net.ipv4.ip_local_port_range", "20002 20003"))
	require.Equal(t, 3, countPorts(h.DialContext), "the control")
}

// Both ends of the narrow link are routers. A host with a larger MTU on that link would lose
// its long frames, and nobody would tell it.
func TestRouterWithSmallerMTU(t *testing.T) {
	l := NewForTest(t)
	prefix := netip.MustParsePrefix
	client, err := l.AddHostWithPorts("client", Port{Segment: "out", Addrs: []netip.Prefix{prefix("10.2.0.1/24"), prefix("fd02::1/64")}})
	require.NoError(t, err)
	server, err := l.AddHost("server", prefix("10.1.0.1/24"), prefix("fd01::1/64"))
	require.NoError(t, err)
	inner, err := l.AddRouter("inner",
		Port{Addrs: []netip.Prefix{prefix("10.1.0.254/24"), prefix("fd01::fe/64")}},
		Port{Addrs: []netip.Prefix{prefix("10.3.0.1/24"), prefix("fd03::1/64")}, Segment: "narrow", MTU: 1400})
	require.NoError(t, err)
	outer, err := l.AddRouter("outer",
		Port{Addrs: []netip.Prefix{prefix("10.2.0.254/24"), prefix("fd02::fe/64")}, Segment: "out"},
		Port{Addrs: []netip.Prefix{prefix("10.3.0.2/24"), prefix("fd03::2/64")}, Segment: "narrow", MTU: 1400})
	require.NoError(t, err)
	for _, r := range []struct {
		h        *Host
		dst, via string
	}{
		{client, "0.0.0.0/0", "10.2.0.254"}, {client, "::/0", "fd02::fe"},
		{server, "0.0.0.0/0", "10.1.0.254"}, {server, "::/0", "fd01::fe"},
		{inner, "0.0.0.0/0", "10.3.0.2"}, {inner, "::/0", "fd03::2"},
		{outer, "0.0.0.0/0", "10.3.0.1"}, {outer, "::/0", "fd03::1"},
	} {
		require.NoError(t, r.h.AddRoute(prefix(r.dst), netip.MustParseAddr(r.via)))
	}
	for _, addr := range []netip.Addr{server.Addr4(), server.Addr6()} {
		address := netip.AddrPortFrom(addr, 80).String()
		ServeForTest(t.Context(), t, server.ListenForTest(t, "tcp", address), func(c net.Conn) { _, _ = io.Copy(c, c) })
		require.Equal(t, 100_000, echo(t, client, address, 100_000))
		routes, err := client.Netlink().RouteGet(addr.AsSlice())
		require.NoError(t, err)
		require.Equal(t, 1400, routes[0].MTU, "the client has learnt the path's MTU")
	}
	_, err = client.DialContext(t.Context(), "tcp", "localhost:80")
	require.ErrorContains(t, err, "unable to parse IP")
}

func TestStartInNamespace(t *testing.T) {
	l := NewForTest(t)
	h, err := l.AddHost("h", netip.MustParsePrefix("10.1.0.1/24"))
	require.NoError(t, err)
	want, err := os.Stat("/run/netns/" + h.Namespace())
	require.NoError(t, err)

	cmd := exec.Command("sh", "-c", "stat -L -c %i /proc/self/ns/net; exec sleep 1000")
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, h.Start(cmd))
	line, err := bufio.NewReader(out).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, inode(want), strings.TrimSpace(line))

	require.NoError(t, l.Close())
	err = cmd.Wait()
	require.ErrorContains(t, err, "killed", "Close ends the processes of the lab")
	require.ErrorContains(t, h.Start(exec.Command("/nonexistent")), "/nonexistent")
}

func TestProcess(t *testing.T) {
	h, err := NewForTest(t).AddHost("h")
	require.NoError(t, err)
	out, err := h.Run(exec.Command("sh", "-c", "echo out; echo err >&2; exit 3"))
	require.Equal(t, "out\nerr\n", out)
	require.EqualError(t, err, "sh on h: exit status 3: out\nerr")

	for name, c := range map[string]struct {
		trap  string
		grace time.Duration
		want  string
	}{
		"ends by the signal": {"-", time.Minute, ""},
		"fails to stop":      {"exit 4", time.Minute, "exit status 4"},
		"ignores the signal": {"", time.Millisecond, ""},
	} {
		p, err := h.Spawn(exec.Command("sh", "-c", "trap '"+c.trap+"' TERM; echo ready; while :; do sleep 0.01; done"))
		require.NoError(t, err)
		require.Eventually(t, func() bool { return p.Output() != "" }, time.Minute, time.Millisecond)
		require.False(t, p.HasEnded(), name)
		err = p.Stop(unix.SIGTERM, c.grace)
		require.True(t, p.HasEnded(), name)
		if c.want == "" {
			require.NoError(t, err, name)
		} else {
			require.ErrorContains(t, err, c.want, name)
		}
	}
}

func inode(fi os.FileInfo) string {
	return strconv.FormatUint(fi.Sys().(*syscall.Stat_t).Ino, 10)
}

func TestDoRestoresNamespace(t *testing.T) {
	l := NewForTest(t)
	h, err := l.AddHost("h")
	require.NoError(t, err)
	home := currentNamespace(t)
	var inside string
	require.NoError(t, h.Do(func() error { inside = currentNamespace(t); return nil }))
	require.NotEqual(t, home, inside)
	require.Equal(t, home, currentNamespace(t))
	require.PanicsWithValue(t, "x", func() { _ = h.Do(func() error { panic("x") }) })
	require.Equal(t, home, currentNamespace(t))
}

func currentNamespace(t *testing.T) string {
	s, err := os.Readlink("/proc/thread-self/ns/net")
	require.NoError(t, err)
	return s
}

func TestCloseLeavesNothing(t *testing.T) {
	Require(t)
	l, err := New()
	require.NoError(t, err)
	_, err = l.AddHost("a", netip.MustParsePrefix("10.1.0.1/24"))
	require.NoError(t, err)
	_, err = l.AddHost("bad", netip.MustParsePrefix("10.1.0.1/24"), netip.MustParsePrefix("10.1.0.1/24"))
	require.ErrorContains(t, err, "10.1.0.1/24")
	_, err = l.AddHost("a")
	require.Error(t, err, "a name is taken once")
	require.Len(t, namespacesMatching(t, l.name+"-*"), 2, "the failed host is gone, the first of its name is not")
	require.NoError(t, l.Close())
	require.NoError(t, l.Close())
	require.Empty(t, namespacesMatching(t, l.name+"-*"))
	_, err = l.AddHost("late")
	require.ErrorIs(t, err, os.ErrClosed)
}

func TestNewRemovesLeftovers(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	living, err := NewForTest(t).TempDir()
	require.NoError(t, err)
	const dead = namePrefix + "4194305.1-h" // no process has an ID above 4194304
	require.NoError(t, os.WriteFile(filepath.Join(namespaceDir, dead), nil, 0o600))
	deadDir := filepath.Join(os.TempDir(), dead)
	require.NoError(t, os.Mkdir(deadDir, 0o700))
	require.NoError(t, MountBPF(deadDir))

	NewForTest(t)
	require.Empty(t, namespacesMatching(t, dead))
	require.NoDirExists(t, deadDir)
	require.DirExists(t, living)
}

// A name can be removed even if iproute2 has created its first one meanwhile.
func TestNamesSurviveIproute2(t *testing.T) {
	Require(t)
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // for good: the thread gets its own mounts, and ends with the goroutine
		done <- func() error {
			if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
				return err
			}
			if err := unix.Mount("", "/", "", unix.MS_PRIVATE|unix.MS_REC, ""); err != nil {
				return err
			}
			if err := unix.Mount("tmpfs", filepath.Dir(namespaceDir), "tmpfs", 0, ""); err != nil {
				return err
			}
			ns, err := newNamespace("first")
			if err != nil {
				return err
			}
			return errors.Join(ns.Close(), mountNamespaceDir(), removeNamespace("first")) // the second call is what iproute2 would do
		}()
	}()
	require.NoError(t, <-done)
}

func namespacesMatching(t *testing.T, pattern string) []string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(namespaceDir, pattern))
	require.NoError(t, err)
	return names
}

// The copy stands for that of a parallel test's child, between its fork and its exec.
func TestAStoppedServerFreesItsPortDespiteACopy(t *testing.T) {
	h, err := NewForUntimedTest(t).AddHost("h")
	require.NoError(t, err)
	ln, err := h.Listen("tcp", ":80")
	require.NoError(t, err)
	copied, err := ln.(*net.TCPListener).File()
	require.NoError(t, err)
	defer copied.Close()
	ServeForTest(t.Context(), t, ln, func(net.Conn) {})()

	next, err := h.Listen("tcp", ":80")
	require.NoError(t, err)
	require.NoError(t, next.Close())
}
