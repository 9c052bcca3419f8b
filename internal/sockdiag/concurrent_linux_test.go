//go:build race

package sockdiag

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestSocketPairwise(t *testing.T) {
	var s *Socket
	at := netip.MustParseAddrPort("192.0.2.1:1")
	pairwise.After(func() {
		next, err := Open()
		require.NoError(t, err)
		t.Cleanup(func() { next.Close() })
		s = next
	},
		func() { _ = s.States([]Pair{{at, at}}, make([]State, 1)) },
		func() { _ = s.dump(func([]byte) {}) },
		func() { _, _ = s.destroy(make([]identity, 1)) }, // no socket has this identity
		func() { _ = s.Close() },
	)
}
