package treelint

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Go forbids packages that import each other. This test does the same for the pages' JavaScript, and for the
// BPF's headers, which one C file includes in the order in which they build on each other.
func TestNoCircles(t *testing.T) {
	imports := regexp.MustCompile(`(?m)^(?:import .*'(.+)'|#include "(.+)")$`)
	uses := make(map[string][]string)
	require.NoError(t, fs.WalkDir(os.DirFS(root), "internal", func(file string, _ fs.DirEntry, err error) error {
		if ext := filepath.Ext(file); ext == ".js" || ext == ".h" {
			for _, match := range imports.FindAllStringSubmatch(read(t, file), -1) {
				require.Empty(t, match[2], "%s includes a header: include it in the C file instead", file)
				uses[file] = append(uses[file], filepath.Join(filepath.Dir(file), match[1]))
			}
		}
		return err
	}))
	require.NotEmpty(t, uses)
	var visit func(path ...string)
	visit = func(path ...string) {
		for _, next := range uses[path[len(path)-1]] {
			require.False(t, slices.Contains(path, next), "a circle: %s imports %s", strings.Join(path, " imports "), next)
			visit(append(path, next)...)
		}
	}
	for file := range uses {
		visit(file)
	}
}
