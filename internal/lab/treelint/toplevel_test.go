package treelint

import (
	"bytes"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A Go package anywhere else would be a new part of the public API. Other files are welcome at the top level.
func TestTopLevel(t *testing.T) {
	code := patterns{"./dpr/...", "./lb/...", "./loadinfo/...", "./examples/...", "./internal/..."}
	for _, dir := range tracked(t) {
		if !code.match("./" + dir) {
			t.Errorf("the package in %s would be public: move it below one of %v", dir, code)
		}
	}
}

// topNames returns the names at the top of the tree that git tracks. Outside of a clone,
// such as in the module cache, it returns all names.
func topNames(t *testing.T) (names []string) {
	t.Helper()
	if out, err := gitFiles(); err == nil {
		for path := range strings.SplitSeq(string(bytes.TrimRight(out, "\x00")), "\x00") {
			name, _, _ := strings.Cut(path, "/")
			names = append(names, name)
		}
		slices.Sort(names)
		return slices.Compact(names)
	}
	entries, err := os.ReadDir(root)
	require.NoError(t, err)
	for _, e := range entries {
		if e.Name() != ".git" { // git refuses to read a clone of another user
			names = append(names, e.Name())
		}
	}
	return names
}

// gitFiles returns the paths of all tracked files, each followed by a zero byte.
func gitFiles() ([]byte, error) {
	if _, err := os.Stat(root + "/.git"); err != nil {
		return nil, err
	}
	cmd := exec.Command("git", "ls-files", "-z")
	cmd.Dir = root
	return cmd.Output()
}
