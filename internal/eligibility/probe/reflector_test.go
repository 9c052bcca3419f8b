package probe

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

func TestOnlyProbesOfPeersAreReflected(t *testing.T) {
	const a, b, stranger = "192.0.2.1", "192.0.2.2", "203.0.113.1"
	for name, tt := range map[string]struct {
		from, to            string
		mode                dpr.ForwardingMode
		tagged              bool
		shared, lost        bool
		consumed, reflected bool
	}{
		"L2":                                {from: b, to: b + ":80", mode: dpr.L2, consumed: true, reflected: true},
		"tunnel and back":                   {from: b, to: b + ":80", mode: dpr.TunnelAndBack, tagged: true, consumed: true, reflected: true},
		"tunnel and back, with another tag": {from: b, to: b + ":80", mode: dpr.TunnelAndBack, consumed: true},
		"a stranger is a client":            {from: stranger, to: b + ":80", mode: dpr.L2},
		"not the peer's address":            {from: stranger, to: stranger + ":80", mode: dpr.L2, consumed: true},
		"no service's port":                 {from: b, to: b + ":81", mode: dpr.L2, consumed: true},
		"this host's address":               {from: b, to: a + ":80", mode: dpr.TunnelAndBack, tagged: true, consumed: true},
		"shared":                            {from: a, to: a + ":80", mode: dpr.TunnelAndBack, tagged: true, shared: true, consumed: true, reflected: true},
		"shared, from anywhere":             {from: b, to: a + ":80", mode: dpr.L2, shared: true, consumed: true},
		"shared, but not here":              {from: b, to: a + ":80", mode: dpr.TunnelAndBack, tagged: true, shared: true, lost: true, consumed: true},
	} {
		t.Run(name, func(t *testing.T) {
			r := newFixture(dpr.Service{Name: "web", Port: 80, Addrs: ips(a)})
			r.own.Lost = map[bool][]netip.Addr{true: ips(a)}[tt.lost]
			r.report(offerOf("web", b), offerOf("other", map[bool]string{true: a, false: b}[tt.shared]))
			from, to := netip.AddrPortFrom(ips(tt.from)[0], datapath.FirstProbePort+uint16(tt.mode)), addrPorts(tt.to)[0]
			tag := map[bool]uint32{true: probeTag(keys[0], ips(b)[0], ips(a)[0])}[tt.tagged]
			syn := datapath.NewSegment(from, to, header.TCPFields{Seq: 7, Ack: tag, Flags: header.SYN, Window: datapath.ProbeWindow})
			require.False(t, r.consume(new(emptySegment(from, to, header.SYN, 7))), "a peer may be a client")
			require.Equal(t, tt.consumed, r.consume(&syn))
			require.Equal(t, tt.reflected, len(r.reflections) == 1)
			if !tt.reflected {
				return
			}
			reply := <-r.reflections
			h := parsed(t, reply.Packet)
			require.NoError(t, dprtest.Check(reply.Bytes()))
			require.Equal(t, []netip.AddrPort{to, from}, []netip.AddrPort{h.Source(), h.Destination()})
			require.EqualValues(t, 8, h.Ack)
			require.Equal(t, idOfB, reply.Peer)
			require.Equal(t, tt.mode == dpr.TunnelAndBack, reply.mode == dpr.Tunnel)
		})
	}
}
