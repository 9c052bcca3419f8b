package house

import (
	"go/doc"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// notRunnable lists the packages that can do nothing without privileges or a test, so that go test cannot run their examples.
var notRunnable = []string{"dpr/node/nodetest", "dpr/capture", "dpr/raw", "dpr/tun"}

// Each public package shows how it is used, in an example whose output go test checks.
func TestPublicPackagesHaveExamples(t *testing.T) {
	var broken []string
	for _, dir := range tracked(t) {
		if strings.HasPrefix(dir, "examples/") || slices.Contains(strings.Split(dir, "/"), "internal") {
			continue
		}
		names, err := filepath.Glob(filepath.Join(root, dir, "*_test.go"))
		require.NoError(t, err)
		var examples []*doc.Example
		for _, name := range names {
			f, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments)
			require.NoError(t, err)
			examples = append(examples, doc.Examples(f)...)
		}
		runs := slices.ContainsFunc(examples, func(e *doc.Example) bool { return e.Output != "" })
		switch {
		case len(examples) == 0:
			broken = append(broken, dir+" has no Example function")
		case !runs && !slices.Contains(notRunnable, dir):
			broken = append(broken, dir+" has no Example function with an Output comment")
		}
	}
	report(t, broken)
}
