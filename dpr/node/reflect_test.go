package node

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/probeport"
)

func TestOnlyPeersProbesAreAnswered(t *testing.T) {
	const a, b, stranger = "192.0.2.1", "192.0.2.2", "203.0.113.1"
	tag := tagOf(gue.Key{}, ips(b)[0], ips(a)[0])
	for name, tt := range map[string]struct {
		from, to        string
		way             dpr.ForwardingMode
		tag             uint32
		shared, lost    bool
		heard, answered bool
	}{
		"by link":                    {from: b, to: b + ":80", way: dpr.L2, heard: true, answered: true},
		"and back":                   {from: b, to: b + ":80", way: dpr.TunnelSymmetric, tag: tag, heard: true, answered: true},
		"and back, with another tag": {from: b, to: b + ":80", way: dpr.TunnelSymmetric, heard: true},
		"a stranger is a client":     {from: stranger, to: b + ":80", way: dpr.L2},
		"not the peer's address":     {from: stranger, to: stranger + ":80", way: dpr.L2, heard: true},
		"no service's port":          {from: b, to: b + ":81", way: dpr.L2, heard: true},
		"this host's address":        {from: b, to: a + ":80", way: dpr.TunnelSymmetric, tag: tag, heard: true},
		"shared":                     {from: a, to: a + ":80", way: dpr.TunnelSymmetric, tag: tag, shared: true, heard: true, answered: true},
		"shared, from anywhere":      {from: b, to: a + ":80", way: dpr.L2, shared: true, heard: true},
		"shared, but not here":       {from: b, to: a + ":80", way: dpr.TunnelSymmetric, tag: tag, shared: true, lost: true, heard: true},
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, n *Node, _ *stub) {
				r, s := n.probeLoop.reflector, *n.current.Load()
				s.Keys = nil
				own := &ownAddrs{lost: map[bool][]netip.Addr{true: ips(a)}[tt.lost]}
				r.follow(&s, own, n.wiring.list, func(string) []netip.Addr { return map[bool][]netip.Addr{true: ips(a)}[tt.shared] })
				from, to := netip.AddrPortFrom(ips(tt.from)[0], probeport.First+uint16(tt.way)), addrPorts(tt.to)[0]
				syn := segment(from, to, header.TCPFields{Seq: 7, Ack: tt.tag, Flags: header.SYN, Window: probeport.Window})
				require.False(t, n.probeLoop.heard(new(bare(from, to, header.SYN, 7))), "a peer may be a client")
				require.Equal(t, tt.heard, n.probeLoop.heard(&syn))
				require.Equal(t, tt.answered, len(r.answers) == 1)
				if !tt.answered {
					return
				}
				answer := <-r.answers
				h := parsed(t, answer.Packet)
				require.NoError(t, dprtest.Check(answer.Bytes()))
				require.Equal(t, []netip.AddrPort{to, from}, []netip.AddrPort{h.Source(), h.Destination()})
				require.EqualValues(t, 8, h.Ack)
				require.Equal(t, enginectl.Of(n.engine).PeerID("b"), answer.Peer)
				require.Equal(t, tt.way == dpr.TunnelSymmetric, answer.way == dpr.Tunnel)
			})
		})
	}
}
