package treelint

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// nested is the folder of the tree's second module.
const nested = "examples/kubernetes"

// Nothing that ./... covers would show that the second module no longer builds, or builds the command with other
// versions than were tested.
func TestNestedModuleFollows(t *testing.T) {
	out := goList(t, ".", "-deps", "-f", "{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}}{{end}}{{end}}", "./internal/command")
	require.NotEmpty(t, out)
	required := read(t, nested+"/go.mod")
	for line := range strings.Lines(out) {
		module := strings.TrimSpace(line)
		require.True(t, strings.Contains(required, module), "%s/go.mod lacks %s: run go mod tidy there", nested, module)
	}
}

func TestReleaseRefusesChanges(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("releases are made on Linux")
	}
	skip.Without(t, "git")
	skip.Without(t, "bash")
	const commit = "git init -q && echo 1 >file && git add . && git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false commit -qm first"
	for change, want := range map[string]string{
		"echo 2 >file":                 "uncommitted changes",
		"echo 2 >file && git add file": "uncommitted changes",
		"touch new.go":                 "uncommitted changes",
		"true":                         "is not empty", // the next obstacle
	} {
		tree := t.TempDir()
		require.NoError(t, os.Mkdir(filepath.Join(tree, ".ci"), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(tree, ".ci/release"), []byte(read(t, ".ci/release")), 0o644))
		cmd := exec.Command("sh", "-c", commit+" && "+change+" && bash .ci/release -p packages -o . 0.1.0")
		cmd.Dir = tree
		out, err := cmd.CombinedOutput()
		require.Error(t, err, change)
		require.Contains(t, string(out), want, change)
	}
}
