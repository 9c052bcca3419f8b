//go:build race

package flowtable

import (
	"testing"
	"time"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestTablePairwise(t *testing.T) {
	var tab *Table
	pairwise.After(func() {
		tab = newTable(t, Config{MaxFlows: 8, Shards: 1, Timeouts: [Classes]time.Duration{time.Second}})
		insert(tab, key(1), 0, 0)
	},
		func() {
			with(tab, key(1), func(s *Shard, e *Entry) {
				if e != nil {
					s.Delete(e)
				}
			})
		},
		func() { tab.Expire(5000, 8) },
		func() { tab.Count(0) },
		func() { tab.Stats() },
		func() {
			for range tab.All() {
			}
		},
		func() { tab.shards[0].flush() },
	)
}
