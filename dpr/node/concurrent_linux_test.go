//go:build race

package node

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/neighbour"
	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestLinkPairwise(t *testing.T) {
	h := addBareHost(t, emptyLab(t), "a", "192.0.2.1/24")
	l, addrs := &link{net: h, speakers: map[string]*neighbour.Speaker{}}, ips("192.0.2.2")
	pairwise.Run(
		func() { _ = l.setServices(nil) },
		func() { _ = l.Accept(addrs) },
		func() { _ = l.Answer(addrs) },
		func() { _ = l.Announce(addrs) },
		func() { l.speaker("eth0") },
		func() { _ = l.close() },
		func() { l.mu.Lock(); defer l.mu.Unlock(); clear(l.speakers) }, // stands for speakAgain, which is slow
	)

	var again sync.WaitGroup
	again.Go(func() { l.speakAgain(t.Context(), "eth0") })
	l.speaker("eth0")
	again.Wait()
	require.NoError(t, l.close())
}
