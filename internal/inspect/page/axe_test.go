package page

import (
	"errors"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// axe returns the source of axe-core, which checks contrast, names and structure of pages. The environment
// variable CAROM_AXE names its file.
func axe(t *testing.T) string {
	t.Helper()
	path := os.Getenv("CAROM_AXE")
	if path == "" {
		skip.Missing(t, errors.New("CAROM_AXE names no axe.min.js: npm install axe-core has one"))
	}
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// requireAccessible requires that axe-core, which must be loaded, finds no problem with the current page.
func (t *tab) requireAccessible(state string) {
	t.Helper()
	found := value[[]string](t, `axe.run({runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa', 'best-practice']}).then(r =>
		r.violations.flatMap(v => v.nodes.map(n => v.id + ': ' + n.html + ' ' + n.failureSummary)))`)
	require.Empty(t, found, state)
}
