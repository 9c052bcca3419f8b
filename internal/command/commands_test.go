package command

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect"
)

func TestExitStatus(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	good, wrong := write("good", goodSettings), write("wrong", "addr: 1.2.3\n")
	unpinned := write("unpinned", goodSettings+"pin: \"\"\n")
	keyless := write("keyless", "addr: 192.0.2.11\nservices: [{name: web, port: 80}]\n")
	key := secretFile(t)
	require.NoError(t, os.Chmod(key, 0o644))
	open := write("open", string(editedSettings(t, "secret: 00112233445566778899aabbccddeeff", "file: "+key)))
	for _, tt := range []struct {
		args string
		want int
		says string
	}{
		{"check --config " + good, exitFailed, "good:2: addr 192.0.2.11 is not on any interface"},
		{"check --config " + keyless, exitUsage, keyless + ":1: keys: there are none"},
		{"check " + good, exitUsage, "name the configuration file with --config"},
		{"help verson", exitUsage, `unknown command "verson": did you mean version`},
		{"help check", exitOK, "Check a configuration, and whether"},
		{"check --config " + open, exitFailed, "warning: " + open + ":8: keys[0].file"},
		{"", exitOK, "Available Commands"},
		{"--help", exitOK, "Exit status"},
		{"version", exitOK, inspect.Version()},
		{"check --config " + wrong, exitUsage, "wrong:1: addr: \"1.2.3\""},
		{"run --config " + wrong, exitUsage, "wrong:1: addr: \"1.2.3\""},
		{"check --config /nowhere", exitUsage, "name a readable file with --config"},
		{"run -x", exitUsage, "see carom run --help"},
		{"verson", exitUsage, `unknown command "verson": did you mean version`},
		{"run word", exitUsage, "see carom run --help"},
		{"run --log xml", exitUsage, "give one of text, json"},
		{"run --level loud", exitUsage, "give one of debug, info, warn, error"},
		{"page --socket " + dir + "/none", exitUnreachable, "no router listens on the socket " + dir + "/none"},
		{"guard --config " + unpinned, exitFailed, "without pin"},
		{"guard --config " + wrong, exitUsage, "wrong:1: addr: \"1.2.3\""},
		{"run --config " + good, exitFailed, "good:2: addr 192.0.2.11 is not on any interface"},
	} {
		var out, errs bytes.Buffer
		require.Equal(t, tt.want, Run(strings.Fields(tt.args), &out, &errs), "%s: %s", tt.args, errs.String())
		said := map[bool]*bytes.Buffer{true: &out, false: &errs}[tt.want == exitOK]
		require.Contains(t, said.String(), tt.says)
		if tt.want != exitOK {
			require.Empty(t, out.String())
		}
	}
}

func TestLogs(t *testing.T) {
	var text, lines bytes.Buffer
	log := func(o logOptions, to *bytes.Buffer) *slog.Logger {
		l, err := o.logger(to)
		require.NoError(t, err)
		return l
	}
	log(logOptions{"text", "warn"}, &text).Info("not this")
	log(logOptions{"json", "info"}, &lines).Info("this", "n", 1)
	require.Empty(t, text.String())
	require.JSONEq(t, `{"level":"INFO","msg":"this","n":1}`, string(withoutTime(t, lines.Bytes())))
}

func withoutTime(t *testing.T, line []byte) []byte {
	var fields map[string]any
	require.NoError(t, json.Unmarshal(line, &fields))
	delete(fields, "time")
	b, err := json.Marshal(fields)
	require.NoError(t, err)
	return b
}

// The socket gives out the page's secret. With it, HTTP clients get the same access as through the socket.
func TestSecret(t *testing.T) {
	r := start(t, goodSettings)
	status, out, _ := r.call("page")
	require.Equal(t, exitOK, status)
	link, secret, ok := strings.Cut(strings.TrimSpace(out), "#key=")
	require.True(t, ok)
	require.Equal(t, r.url+"/", link)
	for _, given := range []string{"Bearer ", "Bearer x", secret} {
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
