package status

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestOnlyAnAddressAtARunningPeerIsFloating(t *testing.T) {
	node := netip.MustParseAddr("192.0.2.1")
	moved := netip.MustParseAddr("192.0.2.101")
	atDeadPeer := netip.MustParseAddr("192.0.2.102")
	nowhere := netip.MustParseAddr("192.0.2.103")
	peer := func(state reports.State, addrs ...netip.Addr) (m reports.Member) {
		m.State = state
		m.Services = []reports.ServiceReport{{Frontends: addrs}}
		return m
	}
	s := Status{
		Lost:    []netip.Addr{node, moved, atDeadPeer, nowhere},
		Members: []reports.Member{peer(reports.Up, node, moved), peer(reports.Down, atDeadPeer)},
	}
	s.SeparateFloating(node)
	require.Equal(t, []netip.Addr{moved}, s.Floating)
	require.Equal(t, []netip.Addr{node, atDeadPeer, nowhere}, s.Lost)
}
