//go:build linux

package main

import (
	"bufio"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// childVariable makes this test's executable the program, on a host of that name.
const childVariable = "CAROM_WEBSERVER_CHILD"

// plainChild, as that name, leaves the program on this host.
const plainChild = "-"

// noPinsVariable leaves the program no BPF file system. Its redirected connections then end with it, as in user space.
const noPinsVariable = "CAROM_WEBSERVER_NO_PINS"

// hide covers a folder with an empty one.
func hide(folder string) error { return syscall.Mount("none", folder, "tmpfs", syscall.MS_RDONLY, "") }

func TestMain(m *testing.M) {
	if os.Getenv(childVariable) == plainChild {
		main()
		return
	}
	if name := os.Getenv(childVariable); name != "" {
		if err := syscall.Sethostname([]byte(name)); err != nil { // in its own UTS namespace
			panic(err)
		}
		mount := lab.MountBPF // and among its own mounts
		if os.Getenv(noPinsVariable) != "" {
			mount = hide
		}
		if err := mount("/sys/fs/bpf"); err != nil {
			panic(err)
		}
		main()
		return
	}
	os.Exit(m.Run())
}

const (
	// waitLimit ends a test that hangs; no result depends on it.
	waitLimit = time.Minute
	poll      = 20 * time.Millisecond
)

// Two web servers share the requests that clients send to one of them. When one is stopped, no
// request fails, and the other serves all of them.
func TestTwoServersShareRequests(t *testing.T) {
	client, a, b := addHosts(t)
	first, second := start(t, a, client), start(t, b, client)
	for _, h := range []*lab.Host{a, b} {
		require.Eventually(t, func() bool { return listens(t, client, h) }, waitLimit, poll, "the program serves")
	}

	// Open connections fill a until it redirects some to b.
	require.Eventually(t, func() bool { return get(t, client, a, true) == "b" }, waitLimit, poll, "a redirects")
	require.Eventually(t, func() bool { return get(t, client, b, true) == "b" }, waitLimit, poll, "b serves")

	require.NoError(t, second.Signal(syscall.SIGTERM))
	for deadline := time.After(waitLimit); ; {
		get(t, client, a, false)
		select {
		case <-second.Ended():
			require.NoError(t, second.Wait())
			require.Equal(t, "a", get(t, client, a, false))
			require.NoError(t, first.Signal(syscall.SIGTERM))
			require.NoError(t, first.Wait())
			return
		case <-deadline:
			require.Fail(t, "b does not end")
		default:
		}
	}
}

// When a host stops, its peer's server closes the connections that were dialled there. A reset would fail requests.
func TestAStopEndsRedirectedConnectionsGracefully(t *testing.T) {
	t.Setenv(noPinsVariable, "1")
	logtest.Expect(t, "/sys/fs/bpf")
	client, a, b := addHosts(t)
	first := start(t, a, client)
	start(t, b, client)
	require.Eventually(t, func() bool { return listens(t, client, a) }, waitLimit, poll, "the program serves")

	var redirected net.Conn
	for deadline := time.Now().Add(waitLimit); redirected == nil; time.Sleep(poll) {
		require.True(t, time.Now().Before(deadline), "a redirects nothing")
		c, err := client.DialContext(t.Context(), "tcp", a.Addr4().String()+":80")
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		require.NoError(t, c.SetDeadline(time.Now().Add(waitLimit)))
		_, err = io.WriteString(c, "GET / HTTP/1.1\r\nHost: site\r\n\r\n")
		require.NoError(t, err)
		response, err := http.ReadResponse(bufio.NewReader(c), nil)
		require.NoError(t, err)
		body, err := io.ReadAll(response.Body)
		require.NoError(t, errors.Join(err, response.Body.Close()))
		if strings.HasSuffix(string(body), "b answers\n") {
			redirected = c
		}
	}

	require.NoError(t, first.Signal(syscall.SIGTERM))
	_, err := redirected.Read(make([]byte, 1))
	require.Equal(t, io.EOF, err)
	require.NoError(t, redirected.Close())
	require.NoError(t, first.Wait())
}

func addHosts(t *testing.T) (client, a, b *lab.Host) {
	l := lab.NewForTest(t)
	add := func(name, addr string) *lab.Host {
		h, err := l.AddHost(name, netip.MustParsePrefix(addr))
		require.NoError(t, err)
		return h
	}
	return add("client", "10.0.0.101/24"), add("a", "10.0.0.1/24"), add("b", "10.0.0.2/24")
}

// start runs the program on a host until the test ends.
func start(t *testing.T, h, gateway *lab.Host) *lab.Process {
	t.Helper()
	require.NoError(t, h.AddRoute(netip.MustParsePrefix("0.0.0.0/0"), gateway.Addr4()))
	cmd := exec.Command("/proc/self/exe")
	cmd.Env = append(os.Environ(), childVariable+"="+h.Name(), "CAROM_KEY=00112233445566778899aabbccddeeff")
	cmd.Stderr = logtest.New(t, h.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUTS, Unshareflags: syscall.CLONE_NEWNS}
	return h.SpawnForTest(t, cmd)
}

func listens(t *testing.T, client, h *lab.Host) bool {
	c, err := client.DialContext(t.Context(), "tcp", h.Addr4().String()+":80")
	if err == nil {
		c.Close()
	}
	return err == nil
}

var bodyPattern = regexp.MustCompile(`^10\.0\.0\.101:\d+ asked ([\d.]+), ([ab]) answers\n$`)

// get sends a request to a host on a new connection, and returns which host served it. The connection
// may stay open until the test ends.
func get(t *testing.T, client, entry *lab.Host, open bool) (served string) {
	t.Helper()
	c := &http.Client{
		Timeout:   waitLimit,
		Transport: &http.Transport{DialContext: client.DialContext, DisableKeepAlives: !open},
	}
	t.Cleanup(c.CloseIdleConnections)
	r, err := c.Get("http://" + entry.Addr4().String())
	require.NoError(t, err)
	defer r.Body.Close()
	body, err := io.ReadAll(r.Body)
	require.NoError(t, err)
	m := bodyPattern.FindSubmatch(body)
	require.NotNil(t, m, "%q", body)
	require.Equal(t, entry.Addr4().String(), string(m[1]), "the address that was dialled")
	return string(m[2])
}

func TestAMissingKeyIsNamed(t *testing.T) {
	for _, key := range []string{"", "short"} {
		cmd := exec.Command("/proc/self/exe")
		cmd.Env = append(os.Environ(), childVariable+"="+plainChild, "CAROM_KEY="+key)
		output, err := cmd.CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(output), "CAROM_KEY is missing or too short")
	}
}
