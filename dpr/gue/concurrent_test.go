//go:build race

package gue

import (
	"net/netip"
	"testing"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestUplinkPairwise(t *testing.T) {
	a, _ := pair(t, "127.0.0.1", Config{})
	at := netip.MustParseAddrPort("192.0.2.1:53")
	data := dprtest.UDP(at, at, dprtest.Options{})
	pairwise.Run(
		func() { _, _ = a.Write([]dpr.Packet{packet(data, peerB)}) },
		func() { _ = a.SetKeys(Key{ID: 1}) },
		func() { a.Stats() },
	)
}
