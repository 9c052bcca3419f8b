//go:build linux

package main

import (
	"bytes"
	"io"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

// childVariable makes this test's executable the program.
const childVariable = "CAROM_MINIMAL_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(childVariable) != "" {
		main()
	}
	os.Exit(m.Run())
}

// waitLimit ends a test that hangs; no result depends on it.
const waitLimit = time.Minute

func TestFiftyLines(t *testing.T) {
	program, err := os.ReadFile("main.go")
	require.NoError(t, err)
	require.LessOrEqual(t, bytes.Count(program, []byte("\n")), 50)
}

// Three hosts know only the first one's address. Clients dial only that one, and all three serve them.
func TestThreeHostsShareConnections(t *testing.T) {
	l := lab.NewForTest(t)
	add := func(name, addr string) *lab.Host {
		h, err := l.AddHost(name, netip.MustParsePrefix(addr))
		require.NoError(t, err)
		return h
	}
	client := add("client", "10.0.0.101/24")
	for _, h := range []*lab.Host{add("a", "10.0.0.1/24"), add("b", "10.0.0.2/24"), add("c", "10.0.0.3/24")} {
		start(t, h, "10.0.0.1")
		require.Eventually(t, func() bool { return listens(t, client, h) }, waitLimit, 20*time.Millisecond, "the program serves")
	}
	served := make(map[string]int)
	for deadline := time.Now().Add(waitLimit); len(served) < 3; time.Sleep(50 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "only these served: %v", served)
		served[get(t, client)]++
	}
}

// start runs the program on a host until the test ends.
func start(t *testing.T, h *lab.Host, seed string) {
	t.Helper()
	cmd := exec.Command("/proc/self/exe", h.Addr4().String(), seed)
	cmd.Env = append(os.Environ(), childVariable+"=1", "CAROM_KEY=the key of a test's cluster")
	cmd.Stderr = os.Stderr
	p := h.SpawnForTest(t, cmd)
	t.Cleanup(func() { require.False(t, p.HasEnded(), "it ended by itself") })
}

func listens(t *testing.T, client, h *lab.Host) bool {
	c, err := client.DialContext(t.Context(), "tcp", h.Addr4().String()+":80")
	if err == nil {
		c.Close()
	}
	return err == nil
}

var bodyPattern = regexp.MustCompile(`^10\.0\.0\.101:\d+ asked 10\.0\.0\.1, (10\.0\.0\.[123]) answers\n$`)

// get sends a request to the first host, and returns which host served it. The connection stays open as load.
func get(t *testing.T, client *lab.Host) (served string) {
	t.Helper()
	c := &http.Client{Timeout: waitLimit, Transport: &http.Transport{DialContext: client.DialContext}}
	t.Cleanup(c.CloseIdleConnections)
	r, err := c.Get("http://10.0.0.1/")
	require.NoError(t, err)
	defer r.Body.Close()
	body, err := io.ReadAll(r.Body)
	require.NoError(t, err)
	m := bodyPattern.FindSubmatch(body)
	require.NotNil(t, m, "%q", body)
	return string(m[1])
}
