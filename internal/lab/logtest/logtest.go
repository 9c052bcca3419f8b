// Package logtest keeps the logs of a test's hosts, and prints them if the test fails. It also fails a test in which a
// host logs a warning that the test does not expect. A healthy cluster logs none, so that operators can take each
// warning seriously.
package logtest

import (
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
	Late = "host-silent|path-broken|path-lossy|link-lossy|peers-unheard|seed-unheard|udp-blocked|" +
		"cannot keep up|has not confirmed its report|does not respond to queries|deadline exceeded|" + Blocked
	// Outage matches what follows when a test cuts off or kills a host.
	Outage = Late + "|host-dead|address-taken|their entry host is gone|cannot announce|" + Redispatches
	// Redispatches matches what follows when handshakes with a peer fail.
	Redispatches = "peer-ejected|path-stalled|mode-changed|replies only through this host"
	// Blocked matches the warning of a router in user space whose own packets do not arrive.
	Blocked = "no packets reach the router"
	// Hazards matches the warnings of a router in user space about traffic shapers.
	Hazards = "seems to shape traffic"
	// ServerDown matches the warning about a server that a test stops, or never starts.
	ServerDown = "the server does not respond"
)

var (
	mu       sync.Mutex              // guards expected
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

// A Log is what one host has logged. Several goroutines may use it.
type Log struct {
	mu   sync.Mutex
	text strings.Builder
}

// New returns a host's log, which is printed when the test ends if it has failed. Call New before starting the host, so
// that the log has the host's stop, too.
func New(t testing.TB, host string) *Log {
	l := new(Log)
	t.Cleanup(func() {
		if text := l.String(); t.Failed() && text != "" {
			t.Logf("the log of %s:\n%s", host, text)
		}
	})
	return l
}

// NewChecked is New for a log that must pass [Check] when the test ends.
func NewChecked(t testing.TB, host string) *Log {
	l := New(t, host)
	t.Cleanup(func() { Check(t, l.String()) })
	return l
}

// Write implements io.Writer.
func (l *Log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// String returns what was logged so far.
func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Logger returns a logger that writes to the log, from the level Info on.
func (l *Log) Logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }
