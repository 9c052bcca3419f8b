// Package logtest fails a test in which a host logs a warning that the test does not expect. A healthy cluster logs
// none, so that operators can take each warning seriously.
package logtest

import (
	"io"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

// Patterns for the warnings that many tests expect.
const (
	// Late matches the warnings about hosts that are late. A busy machine causes them in a healthy cluster, and timing must
	// not decide a test, so clusters that run by the real clock expect them. Those with a simulated clock do not.
	Late = "host-silent|path-broken|peers-unheard|cannot keep up|has not confirmed its report|does not respond to queries|deadline exceeded|" + Blocked
	// Outage matches what follows when a test cuts off or kills a host.
	Outage = Late + "|host-dead|address-taken|their entry host is gone|cannot announce|" + Rescues
	// Rescues matches what follows when handshakes with a peer fail.
	Rescues = "peer-ejected|path-stalled|mode-changed|replies only through this host"
	// Blocked matches the warning of a router in user space whose own packets do not arrive.
	Blocked = "no packets reach the router"
	// Hazards matches the warnings of a router in user space about firewalls and traffic shapers.
	Hazards = "a firewall that is reloaded|seems to shape traffic"
	// ServerDown matches the warning about a server that a test stops, or never starts.
	ServerDown = "the server does not respond"
)

var (
	mu       sync.Mutex              // guards expected, and all logs
	expected = map[string][]string{} // by the name of a test
)

// Expect allows the warnings that match one of the regular expressions, in a test and its subtests.
func Expect(t testing.TB, patterns ...string) {
	mu.Lock()
	defer mu.Unlock()
	expected[t.Name()] = append(expected[t.Name()], patterns...)
}

// Check fails the test for each unexpected warning or error in a log that slog's text handler has written.
func Check(t testing.TB, log string) {
	t.Helper()
	mu.Lock()
	defer mu.Unlock()
	var allowed []string
	for name, patterns := range expected {
		if strings.HasPrefix(t.Name()+"/", name+"/") {
			allowed = append(allowed, patterns...)
		}
	}
	for line := range strings.Lines(log) {
		isWarning := strings.Contains(line, "level=WARN") || strings.Contains(line, "level=ERROR")
		if isWarning && !slices.ContainsFunc(allowed, func(p string) bool { return regexp.MustCompile(p).MatchString(line) }) {
			t.Errorf("%s does not expect this warning (see logtest.Expect): %s", t.Name(), line)
		}
	}
}

// Writer returns a log that is checked when the test ends. Call Writer before starting a host, so that the host's stop
// counts. Several goroutines may write.
func Writer(t testing.TB) io.Writer {
	l := new(log)
	t.Cleanup(func() {
		mu.Lock()
		text := l.text.String()
		mu.Unlock()
		Check(t, text)
	})
	return l
}

// Logger returns a logger that writes to a Writer.
func Logger(t testing.TB) *slog.Logger { return slog.New(slog.NewTextHandler(Writer(t), nil)) }

type log struct{ text strings.Builder }

// Write implements io.Writer.
func (l *log) Write(p []byte) (int, error) {
	mu.Lock()
	defer mu.Unlock()
	return l.text.Write(p)
}
