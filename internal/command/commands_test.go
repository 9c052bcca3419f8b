package command

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/command/daemon"
	"github.com/carom-dpr/carom/internal/inspect"
)

func TestExitStatus(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	const goodSettings = "id: a\naddr: 192.0.2.11\nservices: [{name: web, port: 80}]\nkeys:\n  - {secret: 00112233445566778899aabbccddeeff}\n"
	good, wrong := write("good", goodSettings), write("wrong", "addr: 1.2.3\n")
	keyless := write("keyless", "addr: 192.0.2.11\nservices: [{name: web, port: 80}]\n")
	key := write("key", strings.Repeat("ab", 16))
	require.NoError(t, os.Chmod(key, 0o644))
	open := write("open", strings.Replace(goodSettings, "secret: 00112233445566778899aabbccddeeff", "file: "+key, 1))
	for _, tt := range []struct {
		args string
		want int
		says string
	}{
		{"check --config " + good, cli.ExitFailed, "good:2: addr 192.0.2.11 is not on any interface"},
		{"check --config " + keyless, cli.ExitUsage, keyless + ":1: keys: there are none"},
		{"check " + good, cli.ExitUsage, "name the configuration file with --config"},
		{"help verson", cli.ExitUsage, `unknown command "verson": did you mean version`},
		{"help check", cli.ExitOK, "Check a configuration, and whether"},
		{"check --config " + open, cli.ExitFailed, "warning: " + open + ":5: keys[0].file"},
		{"", cli.ExitOK, "Available Commands"},
		{"--help", cli.ExitOK, "Exit status"},
		{"drain --help", cli.ExitOK, "--wait  "},
		{"version", cli.ExitOK, inspect.Version()},
		{"--version", cli.ExitOK, inspect.Version()},
		{"check --config " + wrong, cli.ExitUsage, "wrong:1: addr: \"1.2.3\""},
		{"run --config " + wrong, cli.ExitUsage, "wrong:1: addr: \"1.2.3\""},
		{"check --config /nowhere", cli.ExitUsage, "name a readable file with --config"},
		{"run -x", cli.ExitUsage, "see carom run --help"},
		{"verson", cli.ExitUsage, `unknown command "verson": did you mean version`},
		{"run word", cli.ExitUsage, "see carom run --help"},
		{"run --log xml", cli.ExitUsage, "give one of text, json"},
		{"run --level loud", cli.ExitUsage, "give one of debug, info, warn, error"},
		{"drain --wait --socket " + dir + "/none", cli.ExitFailed, "no router listens"},
		{"page --socket " + dir + "/none", cli.ExitUnreachable, "no router listens on the socket " + dir + "/none"},
		{"guard --config " + write("port", "services: {port: http}"), cli.ExitUsage, "give a port from 1 to 65535"},
		{"guard --timeout 0", cli.ExitUsage, "--timeout: give a positive time"},
		{"guard --config " + wrong, cli.ExitUsage, "services has no port"},
		{"run --config " + good, cli.ExitFailed, "good:2: addr 192.0.2.11 is not on any interface"},
	} {
		var out, errs bytes.Buffer
		require.Equal(t, tt.want, Run(strings.Fields(tt.args), &out, &errs), "%s: %s", tt.args, errs.String())
		said := map[bool]*bytes.Buffer{true: &out, false: &errs}[tt.want == cli.ExitOK]
		require.Contains(t, said.String(), tt.says)
		if tt.want != cli.ExitOK {
			require.Empty(t, out.String())
		}
	}
}

// A named policy may split a new client that dials a name. The note comes although this host lacks the address.
func TestCheckNotesPersistenceWithAPolicy(t *testing.T) {
	path := filepath.Join(t.TempDir(), "carom.yaml")
	for service, isNoted := range map[string]bool{
		"persistence: 5m, policy: rr":                     true,
		"persistence: 5m, policy: least-connections":      true,
		`persistence: 5m, policy: "rendezvous:by=client"`: false,
		"persistence: 5m, policy: stay":                   false,
		"persistence: 5m":                                 false,
		"policy: rr":                                      false,
	} {
		text := "addr: 192.0.2.11\nkeys: [{secret: 00112233445566778899aabbccddeeff}]\nservices: [{name: web, port: 80, " + service + "}]\n"
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		var out strings.Builder
		require.Equal(t, cli.ExitFailed, Run([]string{"check", "--config", path}, &out, &out), &out)
		require.Equal(t, isNoted, strings.Contains(out.String(), "note: service web has persistence and the policy"), "%s: %s", service, &out)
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

func TestCheckOfControlledFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "carom.yaml")
	for text, want := range map[string]int{"cluster: blue": 0, "clutser: blue": 2, "services: [{name: web, port: 80}]": 2} {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		var out strings.Builder
		require.Equal(t, want, RunWith(struct{ daemon.Controller }{}, []string{"check", "--config", path}, &out, &out), "%s: %s", text, &out)
	}
}

// TestOperating runs the commands that these pages show, so they must show all.
func TestOperatingShowsAllCommands(t *testing.T) {
	var text []byte
	for _, page := range []string{"MONITORING.md", "OPERATING.md", "TROUBLESHOOTING.md"} {
		more, err := os.ReadFile("../../docs/" + page)
		require.NoError(t, err)
		text = append(text, more...)
	}
	for _, c := range newRoot(nil).Commands() {
		if !c.Hidden && c.Name() != "guard" && c.Name() != "help" {
			require.Regexp(t, `(?m)^\$ carom `+c.Name()+`\b`, string(text))
		}
	}
}
