package supervisor

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// The reload may have mended the mistake for which the last attempts have failed.
func TestAReloadEndsThePauseOfANodeThatWasBlocked(t *testing.T) {
	m := new(fakeMachine).fail(append([]error{syscall.EADDRINUSE}, slices.Repeat([]error{errBroken}, 100)...)...)
	withNode(t, m, newSpec(), func(t *testing.T, s *Supervisor) {
		require.ErrorIs(t, whyAloneAfter(s, time.Minute), errBroken)
		m.fail()
		require.NoError(t, s.Reconfigure(unchanged))
		require.NoError(t, whyAloneAfter(s, 0))
	})
}

// Gossip opens its port after the machine has opened the parts. If that port is busy, the router closes the parts.
func TestARetryDoesNotUseAClosedTUN(t *testing.T) {
	tun := new(fakeTUN)
	sp := newSpec()
	sp.TUN = tun
	sp.Transport = func(reports.TransportConfig) (reports.Transport, error) { return nil, syscall.EADDRINUSE }
	m := new(fakeMachine)
	withNode(t, m, sp, func(t *testing.T, s *Supervisor) {
		require.ErrorIs(t, whyAloneAfter(s, minPause), syscall.EADDRINUSE, "the second attempt gets as far as the first")
		require.Len(t, m.pauses(), 1)
		require.NoError(t, s.Close())
		require.EqualValues(t, 1, tun.closes.Load())
	})
}
