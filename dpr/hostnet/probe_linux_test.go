package hostnet

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

func TestProbe(t *testing.T) {
	lab.Require(t)
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // finalizers would close what it leaves
	descriptors := func() int { list, _ := os.ReadDir("/proc/self/fd"); return len(list) }
	before := descriptors()
	require.NoError(t, Probe())
	require.LessOrEqual(t, descriptors(), before)

	device := filepath.Join(t.TempDir(), "tun")
	require.ErrorContains(t, probeTUN(device), "modprobe tun")
	require.NoError(t, os.WriteFile(device, nil, 0))
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	defer dropCapabilities(t)() // only now, since the library remembers which features its first load finds
	err := errors.Join(Probe(), probeTUN(device))
	for _, want := range []string{"CAP_SYS_RESOURCE): operation not permitted; without", "(CAP_NET_ADMIN): operation not permitted", "run as root"} {
		require.ErrorContains(t, err, want)
	}
}
