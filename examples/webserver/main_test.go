//go:build linux

package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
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

// pinsVariable names the folder that the program gets as /sys/fs/bpf.
const pinsVariable = "CAROM_WEBSERVER_PINS"

func TestMain(m *testing.M) {
	if os.Getenv(childVariable) == plainChild {
		main()
		return
	}
	if name := os.Getenv(childVariable); name != "" {
		if err := syscall.Sethostname([]byte(name)); err != nil { // in its own UTS namespace
			panic(err)
		}
		if err := syscall.Mount(os.Getenv(pinsVariable), "/sys/fs/bpf", "", syscall.MS_BIND, ""); err != nil { // and among its own mounts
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
	// socketBuffer is the size of each TCP buffer on the test's hosts, in bytes.
	socketBuffer = 32 << 10
)

// Two web servers share the requests that clients send to one of them. When one has stopped, the
// other serves all of them.
func TestTwoServersShareRequests(t *testing.T) {
	t.Parallel()
	client, a, b := addHosts(t)
	pins := mountBPF(t)
	first, second := start(t, a, pins), start(t, b, pins)
	for _, h := range []*lab.Host{a, b} {
		require.Eventually(t, func() bool { return listens(t, client, h) }, waitLimit, poll, "the program serves")
	}

	// Open connections fill a until it redirects some to b.
	require.Eventually(t, func() bool { return get(t, client, a, true) == "b" }, waitLimit, poll, "a redirects")
	require.Eventually(t, func() bool { return get(t, client, b, true) == "b" }, waitLimit, poll, "b serves")

	require.NoError(t, second.Signal(syscall.SIGTERM))
	require.NoError(t, second.Wait())
	require.Equal(t, "a", get(t, client, a, false))
	require.NoError(t, first.Signal(syscall.SIGTERM))
	require.NoError(t, first.Wait())
}

// The programs are replaced one after the other, each while a request is in flight that a has redirected to b. No
// request is lost, and no log has a warning. A program that cannot pin BPF's state works in user space.
func TestRollingDeploy(t *testing.T) {
	t.Parallel()
	for name, canPin := range map[string]bool{"BPF": true, "user space": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, a, b := addHosts(t)
			pins := t.TempDir()
			if canPin {
				pins = mountBPF(t)
			}
			entry := start(t, a, pins)
			serving := start(t, b, pins)
			require.Eventually(t, func() bool { return listens(t, client, a) }, waitLimit, poll, "the program serves")

			finish := beginRedirectedRequest(t, client, a)
			require.Equal(t, !canPin, strings.Contains(entry.log.String(), "INFO the BPF datapath cannot be used"))
			require.NoError(t, entry.Signal(syscall.SIGTERM))
			require.NoError(t, entry.Wait())
			start(t, a, pins)
			finish()

			require.Eventually(t, func() bool { return listens(t, client, a) }, waitLimit, poll, "the next program serves")
			finish = beginRedirectedRequest(t, client, a)
			logged := len(serving.log.String())
			require.NoError(t, serving.Signal(syscall.SIGTERM))
			require.Eventually(t, func() bool {
				return strings.Contains(serving.log.String()[logged:], "the server does not respond")
			}, waitLimit, poll, "the stop lasts so long that the router notices it")
			finish()
			require.NoError(t, serving.Wait())
			start(t, b, pins)
			require.Eventually(t, func() bool { return get(t, client, a, true) == "b" }, waitLimit, poll, "a redirects again")
		})
	}
}

// beginRedirectedRequest asks b for a response through the entry host, and reads only its head. The rest does not fit
// into the sockets' buffers, so b's handler runs until finish has read it.
func beginRedirectedRequest(t *testing.T, client, entry *lab.Host) (finish func()) {
	t.Helper()
	for deadline := time.Now().Add(waitLimit); ; time.Sleep(poll) {
		require.True(t, time.Now().Before(deadline), "nothing is redirected")
		c, err := client.DialContext(t.Context(), "tcp", entry.Addr4().String()+":80")
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() }) // Open connections fill the entry host until it redirects some.
		require.NoError(t, c.SetDeadline(time.Now().Add(waitLimit)))
		responses := bufio.NewReader(c)
		ask := func(site string) *http.Response {
			_, err := io.WriteString(c, "GET / HTTP/1.1\r\nHost: "+site+"\r\n\r\n")
			require.NoError(t, err)
			response, err := http.ReadResponse(responses, nil)
			require.NoError(t, err)
			return response
		}
		isFromB := func(response *http.Response) bool {
			body, err := io.ReadAll(response.Body)
			require.NoError(t, errors.Join(err, response.Body.Close()))
			return strings.HasSuffix(string(body), "b answers\n")
		}
		if isFromB(ask("site")) {
			long := ask(strings.Repeat("x", 8*socketBuffer)) // The response repeats the site's name.
			return func() { require.True(t, isFromB(long)) }
		}
	}
}

// mountBPF returns a new BPF file system.
func mountBPF(t *testing.T) (folder string) { return filepath.Dir(lab.PinDir(t)) }

func addHosts(t *testing.T) (client, a, b *lab.Host) {
	l := lab.NewForTest(t)
	add := func(name, addr string) *lab.Host {
		h, err := l.AddHost(name, netip.MustParsePrefix(addr))
		require.NoError(t, err)
		fixedSize := fmt.Sprintf("%[1]d %[1]d %[1]d", socketBuffer)
		require.NoError(t, h.SetSysctl("net.ipv4.tcp_wmem", fixedSize))
		require.NoError(t, h.SetSysctl("net.ipv4.tcp_rmem", fixedSize))
		return h
	}
	client = add("client", "10.0.0.101/24")
	a = add("a", "10.0.0.1/24")
	b = add("b", "10.0.0.2/24")
	for _, h := range []*lab.Host{a, b} {
		require.NoError(t, h.AddRoute(netip.MustParsePrefix("0.0.0.0/0"), client.Addr4()))
	}
	return client, a, b
}

// A program is one run of the web server.
type program struct {
	*lab.Process
	log *logtest.Log
}

// start runs the program on a host until the test ends, with pins as its /sys/fs/bpf. A warning fails the test.
func start(t *testing.T, h *lab.Host, pins string) program {
	t.Helper()
	log := logtest.New(t, h.Name())
	cmd := exec.Command("/proc/self/exe")
	cmd.Env = append(os.Environ(), childVariable+"="+h.Name(), pinsVariable+"="+pins, "CAROM_KEY=00112233445566778899aabbccddeeff")
	cmd.Stderr = log
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUTS, Unshareflags: syscall.CLONE_NEWNS}
	logtest.Expect(t, logtest.Late)
	t.Cleanup(func() { logtest.Check(t, asTextHandler.Replace(log.String())) })
	return program{h.SpawnForTest(t, cmd), log}
}

// asTextHandler writes the levels of slog's default logger as logtest expects them.
var asTextHandler = strings.NewReplacer(" WARN ", " level=WARN ", " ERROR ", " level=ERROR ")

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
