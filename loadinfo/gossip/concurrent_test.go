//go:build race

package gossip

import (
	"testing"

	"github.com/carom-dpr/carom/internal/pairwise"
	"github.com/carom-dpr/carom/loadinfo"
)

func TestTablePairwise(t *testing.T) {
	tab := filled(2, 10)
	pairwise.Run(
		func() { tab.put(&loadinfo.Report{ID: "0"}, []byte{1}, start, false) },
		func() { tab.has([]byte{1}) },
		func() { tab.drained("0", 1) },
		func() { tab.size() },
		func() { tab.take(start, 0, 1000, 3) },
		func() { tab.all(start, nil) },
	)
}

func TestLostPairwise(t *testing.T) {
	var l lost
	pairwise.Run(func() { l.add(addrOf(1), "a") }, func() { l.found(addrOf(1)) }, func() { l.left("a") }, func() { l.some(1) })
}

func TestBudgetPairwise(t *testing.T) {
	var b budget
	pairwise.Run(func() { b.spend(1, start) }, func() { b.open(start) })
}

func TestStatsPairwise(t *testing.T) {
	var g Gossip
	pairwise.Run(func() { g.count(func(s *loadinfo.Stats) { s.Sent++ }) }, func() { g.Stats() })
}
