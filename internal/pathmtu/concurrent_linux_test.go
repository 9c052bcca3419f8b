//go:build race

package pathmtu

import (
	"net/netip"
	"testing"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestMeterPairwise(t *testing.T) {
	m, to := openMeter(t), netip.MustParseAddr("127.0.0.1")
	m.MTU(to, 1500)
	pairwise.After(func() {
		awaitAnswer(t, m, to, 1500)
		to = to.Next()
	}, func() { m.MTU(to, 1500) })
}
