package statefile_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster/statefile"
)

func requireContent(t *testing.T, path, want string) {
	t.Helper()
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(got))
}

func TestReplaceFollowsNoLink(t *testing.T) {
	for _, link := range []string{"state", "state.new"} {
		t.Run(link, func(t *testing.T) {
			t.Chdir(t.TempDir())
			require.NoError(t, os.WriteFile("victim", []byte("precious"), 0o600))
			require.NoError(t, os.Symlink("victim", link))

			require.NoError(t, statefile.Replace("state", []byte("new"), 0o600))
			requireContent(t, "state", "new")
			requireContent(t, "victim", "precious")
		})
	}
}

func TestFailureLeavesNothingBehind(t *testing.T) {
	path := filepath.Join(t.TempDir(), "state")
	require.NoError(t, os.Mkdir(path, 0o700))

	require.ErrorContains(t, statefile.Replace(path, []byte("new"), 0o600), path)
	require.NoFileExists(t, path+".new")
}
