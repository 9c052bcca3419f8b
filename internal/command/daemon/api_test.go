package daemon

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/events"
)

func TestDoctorOfUnknownBackup(t *testing.T) {
	r := start(t, edited(t, "port: 80", "port: 80\n    backup: [a, h9]"))
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, out, _ := r.call("doctor")
		require.Contains(c, out, `service web has the backup "h9", but no such host is known: start it, or give one of a`)
		require.Equal(c, 1, strings.Count(out, "has the backup"), out)
	}, time.Minute, 50*time.Millisecond)
}

func TestDrainThatCannotBeSavedFails(t *testing.T) {
	r := start(t, goodSettings)
	require.NoError(t, os.Mkdir(drainFile(r.initial.Socket), 0o700))

	status, _, errs := r.call("drain")
	require.NotZero(t, status)
	require.Contains(t, errs, "a restart of its router would undo it")
	require.Contains(t, errs, drainFile(r.initial.Socket))

	require.NoError(t, os.Remove(drainFile(r.initial.Socket)))
	status, _, errs = r.call("drain")
	require.Zero(t, status, errs)
}

// If a command fails, it prints one line that says how to fix it.
func TestErrorsSayWhatToDo(t *testing.T) {
	r := start(t, goodSettings)
	for args, want := range map[string]struct {
		status int
		says   string
	}{
		"drain nobody":               {cli.ExitUsage, `there is no host "nobody": give one of a`},
		"forget nobody":              {cli.ExitUsage, `there is no host "nobody": give one of a`},
		"forget a":                   {cli.ExitFailed, `"a" is this host`},
		"forget":                     {cli.ExitUsage, "see carom forget --help"},
		"flows --host nobody":        {cli.ExitUsage, `there is no host "nobody": give one of a`},
		"flows --service mail":       {cli.ExitUsage, `there is no service "mail": give one of web`},
		"flows --limit -3":           {cli.ExitUsage, `limit "-3": give a number, or 0 for all`},
		"explain 192.0.2.7:4711":     {cli.ExitFailed, "no host has a connection from 192.0.2.7:4711"},
		"explain www":                {cli.ExitUsage, `client "www": give its address`},
		"flows --client x":           {cli.ExitUsage, `client "x": give its address`},
		"drain --wait --timeout 1ms": {cli.ExitFailed, "wait longer with --timeout"},
	} {
		status, _, errs := r.call(args)
		require.Equal(t, want.status, status, "%s: %s", args, errs)
		require.Regexp(t, `^carom: [^\n]*\n$`, errs)
		require.Contains(t, errs, want.says)
	}
	for _, args := range []string{"undrain ", "flows --host "} {
		var out, errs bytes.Buffer
		require.Equal(t, cli.ExitOK, runClient(append([]string{"__complete"}, strings.Split("--socket "+r.initial.Socket+" "+args, " ")...), &out, &errs))
		require.Equal(t, "a\n:4\n", out.String())
	}
}

// A peer of another version is shown with the figures of its reports, and how to fix it.
func TestOldPeer(t *testing.T) {
	withNode(t, func(s *testNode) {
		view := s.cluster()
		require.Equal(t, 3, view.Hosts[1].Services["web"].Connections)
		require.Contains(t, view.Hosts[1].Error, "its version of carom does not support this: upgrade it")
		require.Empty(t, view.WhyNot)
	})
}

// What a program prints may be secret, and so may its arguments.
func TestOutputNeedsTheSecret(t *testing.T) {
	script := filepath.Join(t.TempDir(), "script")
	require.NoError(t, os.WriteFile(script, []byte("echo token=$1; exit 1"), 0o600))
	r := start(t, edited(t, "port: 80", "port: 80\n    check: /bin/sh "+script+" EXAMPLE"))
	r.log.Warn("configuration: all can read EXAMPLE", "event", events.WeakConfig)
	r.log.Warn("cannot move", "err", fmt.Errorf("move: %w", &events.OutputError{Err: io.EOF, Output: "moved=EXAMPLE"}))
	require.Eventually(t, func() bool {
		_, body := r.requestWith("GET", "/api/events", "Bearer "+secretOf(t, r.node))
		return strings.Contains(body, "token=EXAMPLE") && strings.Contains(body, "moved=EXAMPLE")
	}, time.Minute, 10*time.Millisecond)
	_, out, _ := r.call("events")
	require.Contains(t, out, ": token=EXAMPLE")
	require.EventuallyWithT(t, func(c *assert.CollectT) { // The server is excused while its router joins.
		_, out, _ := r.call("doctor")
		require.Regexp(c, `the check of web says: .*exit status 1.*token=EXAMPLE`, out)
	}, time.Minute, 50*time.Millisecond)
	_, out = r.request("GET", "/healthz")
	require.NotContains(t, out, "exit status")
	for _, path := range []string{"/api/events", "/api/cluster", "/api/hosts/a", "/api/history", "/healthz", "/metrics"} {
		code, body := r.request("GET", path)
		require.Equal(t, http.StatusOK, code, path)
		require.NotContains(t, body, "EXAMPLE", path)
	}
	_, body := r.request("GET", "/api/events")
	require.Contains(t, body, "exit status 1")
}

func TestReloadTriesAChangedCheckAtOnce(t *testing.T) {
	withCheck := func(script string) string {
		return edited(t, "port: 80", "port: 80\n    check: {program: [/bin/sh, -c, "+script+"], interval: 1h}")
	}
	r := start(t, withCheck("exit 1"))
	isHealthy := func() bool { return r.node.Status().Services["web"].Healthy }
	require.Eventually(t, func() bool { return !isHealthy() }, time.Minute, 10*time.Millisecond)
	r.write(withCheck("exit 0"))
	require.NoError(t, r.reload())
	require.Eventually(t, isHealthy, time.Minute, 10*time.Millisecond)
}

// A foreign site cannot read the page by pointing its own name at this host.
func TestHostHeader(t *testing.T) {
	r := start(t, goodSettings+"http_names: [Carom.example.org]")
	ask := func(host, path string) int {
		w, req := httptest.NewRecorder(), httptest.NewRequest("GET", path, nil)
		req.Host = host
		r.httpHandler().ServeHTTP(w, req)
		return w.Code
	}
	for _, host := range []string{"127.0.0.1:6090", "[::1]", "[2001:db8::1]:80", "localhost:8000", "a:6090", "carom.example.ORG.:443"} {
		require.Equal(t, http.StatusOK, ask(host, "/api/events"), host)
	}
	for _, host := range []string{"other.example:6090", "localhost.other.example", "127.0.0.1.other.example:6090", "a.other.example"} {
		for path, want := range map[string]int{
			"/": http.StatusMisdirectedRequest, "/api/events": http.StatusMisdirectedRequest, "/metrics": http.StatusOK, "/healthz": http.StatusOK,
		} {
			require.Equal(t, want, ask(host, path), host+path)
		}
	}
}

// The socket gives out the page's secret. With it, HTTP clients get the same access as through the socket.
func TestSecret(t *testing.T) {
	r := start(t, goodSettings)
	status, out, _ := r.call("page")
	require.Equal(t, cli.ExitOK, status)
	link, secret, ok := strings.Cut(strings.TrimSpace(out), "#key=")
	require.True(t, ok)
	require.Equal(t, r.url+"/", link)
	for path, want := range map[string]int{"/api/cluster": http.StatusOK, "/api/flows": http.StatusForbidden} {
		code, _ := r.requestWith("GET", path, "Basic "+secret) // as behind a program's own login
		require.Equal(t, want, code, path)
	}
	for _, given := range []string{"Bearer ", "Bearer x"} {
		code, body := r.requestWith("GET", "/api/cluster", given)
		require.Equal(t, http.StatusUnauthorized, code)
		require.Contains(t, body, "carom page")
	}
	for given, want := range map[string]bool{"": false, "Bearer " + secret: true} {
		code, body := r.requestWith("GET", "/api/cluster", given)
		require.Equal(t, http.StatusOK, code)
		var v inspect.Cluster
		require.NoError(t, json.Unmarshal([]byte(body), &v))
		require.Equal(t, want, v.Changeable, given)
		require.NotContains(t, body, "null")

		for _, request := range []string{
			"GET /api/flows", "GET /api/explain", "GET /api/doctor", "POST /api/hosts/a/drain", "POST /api/hosts/a/undrain", "POST /api/hosts/a/forget",
		} {
			method, path, _ := strings.Cut(request, " ")
			code, _ = r.requestWith(method, path, given)
			require.Equal(t, want, code != http.StatusForbidden, "%s: %d", request, code)
		}
	}
}

// systemd is told when the router is ready, what its status is, and when it stops.
func TestNotify(t *testing.T) {
	path := t.TempDir() + "/n"
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	require.NoError(t, err)
	defer conn.Close()
	t.Setenv("NOTIFY_SOCKET", path)
	r := start(t, goodSettings)
	read := func() string {
		require.NoError(t, conn.SetReadDeadline(time.Now().Add(time.Minute)))
		b := make([]byte, 1000)
		n, err := conn.Read(b)
		require.NoError(t, err)
		return string(b[:n])
	}
	require.Equal(t, "READY=1", read())
	require.Regexp(t, "^WATCHDOG=1\nSTATUS=(joining|alone)$", read())
	require.NoError(t, r.stop())
	for text := read(); text != "STOPPING=1"; text = read() {
		require.True(t, strings.HasPrefix(text, "WATCHDOG=1"))
	}
}

// The reason for a refusal quotes the file, which visitors may not read.
func TestWhyAReloadFailedNeedsTheSecret(t *testing.T) {
	r := start(t, goodSettings)
	r.write(edited(t, "weight: 100", "weight: EXAMPLE"))
	require.ErrorContains(t, r.reload(), "EXAMPLE")
	_, body := r.requestWith("GET", "/api/events", "Bearer "+secretOf(t, r.node))
	require.Contains(t, body, "EXAMPLE")
	_, body = r.request("GET", "/api/events")
	require.Contains(t, body, "configuration not changed")
	require.NotContains(t, body, "EXAMPLE")
}

func TestLongHeadersAreRefused(t *testing.T) {
	r := start(t, goodSettings)
	for cookieLen, want := range map[int]int{30 << 10: http.StatusOK, 40 << 10: http.StatusRequestHeaderFieldsTooLarge} {
		req, err := http.NewRequest("GET", r.url+"/healthz", nil)
		require.NoError(t, err)
		req.Header.Set("Cookie", strings.Repeat("x", cookieLen))
		res, err := http.DefaultClient.Do(req)
		require.NoError(t, err)
		res.Body.Close()
		require.Equal(t, want, res.StatusCode)
	}
}
