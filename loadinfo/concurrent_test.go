//go:build race

package loadinfo

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestBoardPairwise(t *testing.T) {
	var b *Board
	self, now := Self{ID: "s", Services: []OwnService{{Name: "www"}}}, at(0)
	pairwise.After(func() {
		b = withSelf(t, BoardConfig{}, self)
		require.NoError(t, b.ReceiveProven(says("a", 1, 1, 1, 0), now))
	},
		func() { _ = b.ReceiveProven(says("b", 1, 1, 2, 0), now) },
		func() { _ = b.SetSelf(self) },
		func() { b.At(node(1)) },
		func() { b.Fail("a", 1, now) },
		func() { b.Tick(now) },
		func() { _, cancel := b.Subscribe(); cancel() },
		func() { b.Holdings() },
		func() { b.Lacks("a") },
		func() { b.SetHoldings("a", Holdings{}) },
		func() { b.SetHealthy("www", false) },
		func() { b.Counter("www") },
		func() { b.Report(now) },
		func() { b.draft() },
		func() { b.Snapshot("www", now) },
		func() { b.Members(now) },
		func() { b.Member("a", now) },
	)
}

func TestRequestsPairwise(t *testing.T) {
	var q Requests
	pairwise.Run(func() { q.Begin(at(0)).End(at(1)) }, func() { q.Latency() })
}

func TestStatsPairwise(t *testing.T) {
	var b Broadcaster
	pairwise.Run(func() { b.count(func(s *Stats) { s.Sent++ }) }, func() { b.Stats() })
}
