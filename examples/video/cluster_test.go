package main

import (
	"context"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/inmem"
)

// oneAfterAnother starts hosts in memory with a gap between them, so that they do not report in step.
func oneAfterAnother(t *testing.T, gap time.Duration) starter {
	return func(_ context.Context, how setup, films []film) (dialer, func() error, error) {
		c := inmem.New(inmem.PerfectLink)
		viewers, err := c.AddHost("viewers", netip.PrefixFrom(viewersAddr, 24), nil)
		require.NoError(t, err)
		for i := range hosts {
			time.Sleep(gap)
			require.NoError(t, addMemoryHost(c, i, how, films))
		}
		return viewers.DialTCP, c.Close, nil
	}
}

// Each film begins on one host, so two of three viewers are lost unless they are redirected.
func TestFirstViewersFindTheirFilms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		films, err := readFilms("")
		require.NoError(t, err)
		c, err := startCluster(t.Context(), oneAfterAnother(t, period/hosts), setup{}, films)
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
