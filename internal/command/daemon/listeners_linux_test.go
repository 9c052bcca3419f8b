package daemon

import (
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// Whatever the umask is, the router's user and group can open its socket, and others cannot at any moment.
func TestSocketMode(t *testing.T) {
	defer unix.Umask(unix.Umask(0)) // The umask is the whole process's, so this test is not parallel.
	modeAfter := func(listen func(string) (net.Listener, error)) os.FileMode {
		path := filepath.Join(t.TempDir(), "s")
		ln, err := listen(path)
		require.NoError(t, err)
		defer ln.Close()
		info, err := os.Stat(path)
		require.NoError(t, err)
		return info.Mode().Perm()
	}
	for _, umask := range []int{0, 0o077} {
		unix.Umask(umask)
		require.EqualValues(t, 0o777&^umask, modeAfter(func(path string) (net.Listener, error) { return net.Listen("unix", path) }), "the control")
		require.EqualValues(t, 0o660&^umask, modeAfter(bindSocket))
		require.EqualValues(t, 0o660, modeAfter(listenSocket))
	}
}
