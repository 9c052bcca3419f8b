package config

import (
	"net/netip"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

// A check has none of the router's capabilities. The program that moves addresses may need them.
func TestChecksHaveNoCapabilities(t *testing.T) {
	lab.Require(t)
	const hasNone = `test "$(grep -Ec '^Cap(Inh|Prm|Eff|Amb):.0{16}$' /proc/self/status)" = 4`
	for range 20 { // on whichever thread
		require.NoError(t, checkOf(t, writeProgram(t, hasNone)).Check(netip.AddrPortFrom(ownAddr, 80))(t.Context()))
		require.Error(t, moveOf(t, hasNone)(t.Context(), ownAddr))
	}
	status, err := os.ReadFile("/proc/self/status")
	require.NoError(t, err)
	require.NotRegexp(t, `CapEff:\s0{16}`, string(status), "the router keeps its own")
}
