package rewrite

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

func TestAllContestantsMakeTheSameBytes(t *testing.T) {
	for _, c := range Cases(Few) {
		t.Run(c.String(), func(t *testing.T) {
			contest, err := New(c)
			require.NoError(t, err)
			defer contest.Close()
			require.Len(t, contest.Contestants, len(Names))
			for _, who := range contest.Contestants {
				for _, size := range []int{Long, Short} {
					who.SetSize(size)
					for range 2*c.Flows/Batch + 2 { // into the next pass
						require.NoError(t, who.Verify())
					}
				}
			}
			idle := contest.Contestants[0]
			idle.translate = func([]dpr.Packet) {}
			require.ErrorContains(t, idle.Verify(), "instead of", "control: a packet that stays as it was")
		})
	}
}
