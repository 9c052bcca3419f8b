package memnet

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// Peers quickly learn which objects a host holds, even ten thousand, and learn them again after a
// restart.
func TestHoldingsSpread(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, 3)
		a, b := c.machines[0], c.machines[1]
		var many []uint64
		for i := range uint64(10_000) {
			many = append(many, 1<<60+i)
		}
		var got [4][]uint64
		c.run(func() {
			seen := func() []uint64 {
				<-time.After(5 * time.Second)
				return a.node.Table().Snapshot("web").Hosts[1].Objects
			}
			got[0] = seen()
			b.node.Table().SetObjects("web", many)
			got[1] = seen()
			a.stopRouter()
			a.startRouter()
			got[2] = seen()
			b.node.Table().SetObjects("web", many[:1])
			got[3] = seen()
		})
		require.Equal(t, [4][]uint64{nil, many, many, many[:1]}, got)
	})
}
