//go:build race

package sockmeter

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestMeterPairwise(t *testing.T) {
	var m *Meter
	pairwise.After(func() {
		next, err := Open(Config{Mode: Poll, Services: web(80)})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, next.Close()) })
		m = next
	},
		func() { _, _ = m.Audit() },
		func() { m.Counter("web") },
		func() { m.Opened("web") },
		func() { _ = m.SetServices(web(81)) },
		func() { _, _ = m.Listening(netip.IPv6Loopback(), 80) },
		func() { _ = m.Close() },
	)
}
