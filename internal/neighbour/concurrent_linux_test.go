//go:build race

package neighbour

import (
	"context"
	"net"
	"net/netip"
	"testing"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestSpeakerPairwise(t *testing.T) {
	w, h := lone(t)
	s, a, mac := w.speak(h), netip.MustParseAddr("fd01::9"), net.HardwareAddr{2, 0, 0, 0, 0, 9}
	over, cancel := context.WithCancel(t.Context())
	cancel()
	pairwise.Run(
		func() { _ = s.Answer([]netip.Addr{a}) },
		func() { _ = s.Announce([]netip.Addr{a}) },
		func() { _, _ = s.resolve(over, netip.MustParseAddr("10.1.0.9")) },
		func() { _ = s.countResolving(0) },
		func() { s.answered(a, mac) },
		func() { s.announceAgain() },
		func() { s.asks(a, a) },
		func() { s.has(mac, a) },
	)
}

func TestClosePairwise(t *testing.T) {
	var s *Speaker
	pairwise.After(func() { s = &Speaker{ifi: new(net.Interface), nl: new(netlink.Handle)} },
		func() { _, _ = s.sender(netip.IPv4Unspecified()) },
		func() { _ = s.release() },
	)
}
