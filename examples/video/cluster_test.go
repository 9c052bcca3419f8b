package main

import (
	"net/netip"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// Each film begins on one host, so two of three viewers are lost unless they are redirected.
func TestFirstViewersFindTheirFilms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		films, err := readFilms("")
		require.NoError(t, err)
		c, err := startCluster(t.Context(), inMemory, setup{}, films)
		require.NoError(t, err)
		defer func() { require.NoError(t, c.stop()) }()

		a := newAudience(films, 0, c)
		for v := range films {
			for i := range hosts {
				at := netip.AddrPortFrom(hostAddr(i), uint16(firstPort+v))
				require.NoError(t, a.watch(t.Context(), c, at, v))
			}
		}
		require.Zero(t, c.lost.Load())
	})
}
