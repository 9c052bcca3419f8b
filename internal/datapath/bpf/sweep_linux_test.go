package bpf

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// The host has no listener, so no lookup can tell anything about these connections.
func TestUnseenConnectionsEndAtTheirTimeouts(t *testing.T) {
	skip.Long(t, "it loads the programs")
	t.Parallel()
	k := newRunner(t, 0, func(cfg *Config) { cfg.MaxFlows = smallTable })
	s := k.addrsOf(0)
	k.advanceClock(10) // ahead of the kernel's clock
	open := k.connection(t, s.client, s.peer[dpr.L2]).handshake()
	halfClosed := k.connection(t, withPort(s.client, 1), s.peer[dpr.L2]).handshake()
	halfClosed.request(finFlag | ackFlag)

	k.sweepAfter(t, 3*time.Minute)
	require.True(t, halfClosed.isKnown())
	k.sweepAfter(t, 2*time.Hour)
	require.False(t, halfClosed.isKnown())
	require.EqualValues(t, 1, k.live("web"))
	k.sweepAfter(t, 3*time.Minute)
	require.False(t, open.isKnown())
	require.Zero(t, k.live("web"))
}
