// Package logtest fails a test in which a host logs a warning that the test does not expect. A healthy cluster logs
// none, so that operators can take each warning seriously.
package logtest

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
)

// A Log keeps what hosts log during a test. Several goroutines may use it.
type Log struct {
	// Logger writes to the Log.
	Logger *slog.Logger

	mu       sync.Mutex
	text     strings.Builder
	expected []string
}

// New returns a log that is checked when the test ends. Call it before starting the hosts, so that their stop counts.
func New(t testing.TB) *Log {
	l := new(Log)
	l.Logger = slog.New(slog.NewTextHandler(l, nil))
	t.Cleanup(func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		Check(t, l.text.String(), l.expected...)
	})
	return l
}

// Write adds lines in the format of slog's text handler.
func (l *Log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// Expect allows the warnings that contain one of the texts, such as "event=peer-silent".
func (l *Log) Expect(texts ...string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expected = append(l.expected, texts...)
}

// Check fails the test for each warning or error in a log that contains none of the expected texts.
func Check(t testing.TB, log string, expected ...string) {
	t.Helper()
	for line := range strings.Lines(log) {
		isWarning := strings.Contains(line, "level=WARN") || strings.Contains(line, "level=ERROR")
		if isWarning && !slices.ContainsFunc(expected, func(text string) bool { return strings.Contains(line, text) }) {
			t.Errorf("unexpected warning: %s", line)
		}
	}
}
