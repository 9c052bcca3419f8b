package bpf

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// Linux answers ARP for an address by each card on its network, so a client's datagrams may come by any.
func TestDatagramsFollowTheirFlowByACardOnTheSameNetwork(t *testing.T) {
	k := newRunner(t, 0)
	s, nl := k.addrsOf(0), k.host.Netlink()
	known := dprtest.UDP(s.client, s.game, dprtest.Options{})
	comesBy := func(card netlink.Link, want string, packet []byte) {
		t.Helper()
		k.nic = uint32(card.Attrs().Index)
		require.NoError(t, k.syncPeers()) // as after each change of the network
		k.expect(t, want, packet)
	}
	parse := func(prefix string) *netlink.Addr {
		a, err := netlink.ParseAddr(prefix)
		require.NoError(t, err)
		return a
	}
	addCard := func(name, prefix string) netlink.Link {
		card := &netlink.Veth{Name: name, HardwareAddr: k.head[:6], PeerName: name + "p"}
		require.NoError(t, nl.LinkAdd(card))
		require.NoError(t, nl.AddrAdd(card, parse(prefix)))
		return card
	}
	const local = "pass, local"

	second, third := addCard("eth1", "10.1.0.101/24"), addCard("eth2", "10.1.0.102/24")
	unrelated, wider := addCard("eth3", "10.2.0.2/24"), addCard("eth4", "10.0.0.5/8")
	require.NoError(t, k.Close())
	dp, err := open(k.host, k.cfg, "eth0", "eth1", "eth2", "eth3", "eth4")
	require.NoError(t, err)
	k.testDatapath = dp
	k.router.origin += uint64(heartbeatLead)
	k.Heartbeat()
	require.NoError(t, k.setPeers([]dpr.Peer{testPeer(l2Peer)}))
	defer k.install(t, s, l2Peer)()

	comesBy(second, offloaded, known)
	comesBy(third, offloaded, known)
	comesBy(second, local, dprtest.UDP(withPort(s.client, 1), s.game, dprtest.Options{})) // a new flow
	comesBy(unrelated, local, known)
	comesBy(wider, local, known)

	require.NoError(t, nl.AddrDel(second, parse("10.1.0.101/24")))
	comesBy(second, local, known)
	require.NoError(t, nl.LinkDel(third))
	comesBy(addCard("eth2", "10.1.0.102/24"), offloaded, known)
}
