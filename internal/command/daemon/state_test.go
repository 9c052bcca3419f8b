package daemon

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSavedDrainCannotStallAStart(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "socket")
	require.NoError(t, syscall.Mkfifo(drainFile(socket), 0o600))
	_, err := loadDrains(socket)
	require.ErrorContains(t, err, "it is a pipe")

	require.NoError(t, os.Remove(drainFile(socket)))
	require.NoError(t, os.Symlink("/dev/zero", drainFile(socket)))
	_, err = loadDrains(socket)
	require.ErrorContains(t, err, "larger than the limit")
}
