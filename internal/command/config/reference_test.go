package config

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"

	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A documentedKey is what docs/CONFIGURATION.md says in the line below a key's heading.
type documentedKey struct {
	byDefault    string // empty unless the default is a value that a file can have
	needsRestart bool
}

// readDocumentedKeys returns the keys of the page by their paths, such as services.check.port. It requires that these are
// the keys which the parser knows. A heading has only the last part of the path, unless another key ends alike.
func readDocumentedKeys(t *testing.T) map[string]documentedKey {
	text, err := os.ReadFile("../../../docs/CONFIGURATION.md")
	require.NoError(t, err)
	entry := regexp.MustCompile("(?m)^#+ (.+)\nDefault: (?:`([^`]+)`|.+)\\. Values: .+\\. Change: (reload|restart)\\.$")
	byHeading := make(map[string]documentedKey)
	for _, m := range entry.FindAllStringSubmatch(string(text), -1) {
		require.NotContains(t, byHeading, m[1], "two keys have one anchor")
		byHeading[m[1]] = documentedKey{m[2], m[3] == "restart"}
	}
	byPath := make(map[string]documentedKey)
	for _, path := range listKnownPaths(t) {
		parts := strings.Split(path, ".")
		heading := strings.Join(parts[max(len(parts)-2, 0):], ".")
		if _, ok := byHeading[heading]; !ok {
			heading = parts[len(parts)-1]
		}
		require.Contains(t, slices.Collect(maps.Keys(byHeading)), heading, "%s needs a heading, a default, values and a kind of change", path)
		byPath[path] = byHeading[heading]
		delete(byHeading, heading)
	}
	require.Empty(t, byHeading, "the parser does not know these")
	return byPath
}

// listKnownPaths returns the paths of all keys, from the errors about an unknown one.
func listKnownPaths(t *testing.T) (paths []string) {
	_, err := parseSettings("f", []byte("x: 1\nservices: {x: 1, check: {x: 1}}\nkeys: {x: 1}\ntimeouts: {x: 1}\n"))
	require.Error(t, err)
	for _, m := range regexp.MustCompile(`(\S*)x: there is no such field: give one of (.*)`).FindAllStringSubmatch(err.Error(), -1) {
		for key := range strings.SplitSeq(m[2], ", ") {
			paths = append(paths, m[1]+key)
		}
	}
	require.Greater(t, len(paths), 50)
	return paths
}

// parseWith returns the settings of a small file in which the key at a path has a value.
func parseWith(t *testing.T, path, value string) *Settings {
	file := map[string]any{
		"addr": "192.0.2.11", "peers": "192.0.2.12", "keys": map[string]any{"secret": strings.Repeat("ab", 16)},
		"services": map[string]any{"name": "web", "port": 80, "check": map[string]any{}}, "timeouts": map[string]any{},
	}
	section, parts := file, strings.Split(path, ".")
	for _, name := range parts[:len(parts)-1] {
		section = section[name].(map[string]any)
	}
	var parsed any
	require.NoError(t, yaml.Unmarshal([]byte(value), &parsed))
	section[parts[len(parts)-1]] = parsed
	text, err := yaml.Marshal(file)
	require.NoError(t, err)
	s, err := parseSettings("f", text)
	require.NoError(t, err, "%s: %s", path, value)
	return s
}

func TestDocumentedDefaults(t *testing.T) {
	for path, key := range readDocumentedKeys(t) {
		if key.byDefault != "" {
			with, without := parseWith(t, path, key.byDefault), parseWith(t, path, "null")
			require.Equal(t, without.DescribeFixed(), with.DescribeFixed(), path)
			require.Equal(t, without.Timeouts.WithDefaults(), with.Timeouts.WithDefaults(), path)
			require.Equal(t, listReloadable(without), listReloadable(with), path)
		}
	}
}

// listReloadable returns the settings that a reload may change. It leaves out a check's schedule, which gets its defaults
// only when the check runs.
func listReloadable(s *Settings) []any {
	draft := access.Draft(s.Config)
	service := draft.Services[0]
	service.Check = nil // Functions are never equal.
	service.CheckSchedule = health.Schedule{}
	policy := fmt.Sprintf("%T", service.Policy) // Its parameters may be 0 for their defaults.
	service.Policy = nil
	return []any{draft.Weight, service, policy}
}

func TestDocumentedRestarts(t *testing.T) {
	otherValues := map[string]string{
		"id": "other", "addr": "192.0.2.13", "interface": "eth7", "interfaces": "eth7", "weight": "7", "cluster": "blue",
		"services": "{name: dns, protocol: udp, port: 53}", "keys": "{secret: " + strings.Repeat("cd", 16) + "}",
		"transport": "gossip", "peers": "192.0.2.13", "period": "1s", "tunnel_port": "700", "report_port": "700",
		"alias_prefixes": "10.0.0.0/8", "takeover": "no", "takeover_limit": "1h", "move": "/bin/sh", "datapath": "userspace",
		"pin": "/sys/fs/bpf/x", "path": "tunnel", "max_flows": "7", "syn_rate": "7", "timeouts": "{udp: 1m}",
		"http": "127.0.0.1:1", "http_names": "example.org", "socket": "/s",
	}
	old := parseWith(t, "weight", "null")
	for path, key := range readDocumentedKeys(t) {
		top, _, _ := strings.Cut(path, ".") // A reload takes or refuses a section as a whole.
		require.Contains(t, otherValues, top)
		isRefused := parseWith(t, top, otherValues[top]).DescribeFixed() != old.DescribeFixed()
		require.Equal(t, isRefused, key.needsRestart, path)
	}
}

// The page's examples of checks are valid, apart from programs that this machine lacks.
func TestDocumentedChecks(t *testing.T) {
	text, err := os.ReadFile("../../../docs/CONFIGURATION.md")
	require.NoError(t, err)
	examples := regexp.MustCompile("`(?:check: )?(http /[^`]+|\\{http[^`]+)`|`(\\[/bin/sh[^`]+)`").FindAllStringSubmatch(string(text), -1)
	require.Len(t, examples, 4)
	for _, m := range examples {
		require.NotNil(t, parseWith(t, "services.check", cmp.Or(m[1], "{program: "+m[2]+"}")).Services[0].Check, m[0])
	}
}
