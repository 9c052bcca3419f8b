package treelint

import (
	"os"
	"os/exec"
	"runtime"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// release runs a copy of .ci/release in a new repository, after a change. The repository's one nested module requires
// v0.3.0. The script never gets far, since its folder is not empty.
func release(t *testing.T, change, version string) (said string) {
	if runtime.GOOS != "linux" {
		t.Skip("releases are made on Linux")
	}
	skip.Without(t, "git")
	skip.Without(t, "bash")
	tree := t.TempDir()
	require.NoError(t, os.CopyFS(tree, fstest.MapFS{
		".ci/release": {Data: []byte(read(t, ".ci/release"))},
		"a/go.mod":    {Data: []byte("module a\n\nrequire (\n\t" + modulePath(t) + " v0.3.0\n)\n")},
	}))
	const commit = "git init -q && echo 1 >file && git add . && git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false commit -qm first"
	cmd := exec.Command("sh", "-c", commit+" && "+change+" && bash .ci/release -p packages -o . "+version)
	cmd.Dir = tree
	out, err := cmd.CombinedOutput()
	require.Error(t, err)
	return string(out)
}

const lastObstacle = "is not empty"

func TestReleaseRefusesChanges(t *testing.T) {
	for change, want := range map[string]string{
		"echo 2 >file":                 "uncommitted changes",
		"echo 2 >file && git add file": "uncommitted changes",
		"touch new.go":                 "uncommitted changes",
		"true":                         lastObstacle,
	} {
		require.Contains(t, release(t, change, "0.3.0"), want, change)
	}
}

func TestReleaseRefusesModulesThatRequireAnEarlierOne(t *testing.T) {
	for version, want := range map[string]string{
		"0.3.1":      "the modules require v0.3.0",
		"0.10.0":     "the modules require v0.3.0",
		"0.4.0-rc.1": "the modules require v0.3.0",
		"0.3.0":      lastObstacle,
		"0.0.1":      lastObstacle, // a trial
	} {
		require.Contains(t, release(t, "true", version), want, version)
	}
}
