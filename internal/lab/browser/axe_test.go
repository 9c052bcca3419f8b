package browser

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// axe returns the source of axe-core, which checks contrast, names and structure of pages. The environment
// variable CAROM_AXE names its file.
func axe(t *testing.T) string {
	t.Helper()
	path := skip.Unset(t, "CAROM_AXE", "give the path of axe.min.js, which \"npm install axe-core\" fetches")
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
