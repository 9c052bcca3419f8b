package rewrite

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

// Test requires that all contestants make the right bytes, for all flows and both sizes.
func Test(t *testing.T, rivals ...Rival) {
	for _, c := range Cases(Few) {
		t.Run(c.String(), func(t *testing.T) {
			contest, err := New(c, rivals...)
			require.NoError(t, err)
			defer contest.Close()
			require.Len(t, contest.Contestants, len(Names)+len(rivals))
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

// Benchmark reports each contestant's time to translate a packet, and for the others also its ratio to the engine's.
func Benchmark(b *testing.B, cases []Case, rivals ...Rival) {
	for _, c := range cases {
		b.Run(c.String(), func(b *testing.B) {
			contest, err := New(c, rivals...)
			require.NoError(b, err)
			defer contest.Close()
			for _, size := range []int{Short, Long} {
				var ours float64
				for _, who := range contest.Contestants {
					b.Run(fmt.Sprintf("%dB/%s", size, who.Name), func(b *testing.B) {
						if each := measure(b, who, size); who.Name == Carom {
							ours = each
						} else if ours > 0 {
							b.ReportMetric(each/ours, "×carom")
						}
					})
				}
			}
		})
	}
}

// measure returns the time per packet.
func measure(b *testing.B, who *Contestant, size int) float64 {
	who.SetSize(size)
	b.ReportAllocs()
	b.ResetTimer()
	for i := 0; i < b.N; i += Batch {
		who.Run()
	}
	b.StopTimer()
	require.NoError(b, who.Verify())
	return float64(b.Elapsed()) / float64(b.N)
}
