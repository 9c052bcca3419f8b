package dpr

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// Packets are processed with the old view while a new one is made.
func TestViewsNeverChange(t *testing.T) {
	at := []netip.Addr{netip.MustParseAddr("192.0.2.1")}
	services := []Service{{Name: "a", Proto: TCP, Port: 1, Addrs: at}, {Name: "b", Proto: TCP, Port: 2, Addrs: at}}
	e, err := New(Config{MaxFlows: 1024, Services: services[:1]})
	require.NoError(t, err)
	defer e.Close()
	require.NoError(t, e.Control().SetPeers([]Peer{{Name: "p"}}))
	old := e.view.Load()
	peers := slices.Clone(old.peers)
	require.NoError(t, e.SetServices(services))
	require.Equal(t, peers, old.peers)

	require.NoError(t, e.SetServices(nil))
	e.freeAddrs = e.unusedAddrs(make([]bool, maxAddrs))
	services[0].Addrs = []netip.Addr{at[0].Next()}
	require.NoError(t, e.SetServices(services[:1]))
	require.Equal(t, at, old.addrs, "even if an index is used again")
}
