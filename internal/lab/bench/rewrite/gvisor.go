package rewrite

import (
	"fmt"
	"math/rand"
	"net/netip"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/header/parse"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A gvisorNAT is gVisor's connection tracking with rules for NAT. A packet is copied into one of its pooled
// buffers and passes two hooks, without the rest of the stack. Its checksum is updated, but not verified.
type gvisorNAT struct {
	*network
	tables *stack.IPTables
	route  *stack.Route
}

func openGvisor(n *network) (*gvisorNAT, error) {
	route, err := makeRoute()
	if err != nil {
		return nil, fmt.Errorf("gVisor: %s", err)
	}
	g := &gvisorNAT{n, stack.DefaultTables(tcpip.NewStdClock(), rand.New(rand.NewSource(1))), route}
	family, filter := header.IPv4ProtocolNumber, stack.EmptyFilter4()
	if n.IPv6 {
		family, filter = header.IPv6ProtocolNumber, stack.EmptyFilter6()
	}
	dnat := &stack.DNATTarget{NetworkProtocol: family, ChangeAddress: true, ChangePort: true}
	nat := g.tables.GetTable(stack.NATID, n.IPv6)
	nat.Rules, nat.BuiltinChains[stack.Prerouting] = append(nat.Rules, stack.Rule{Filter: filter, Target: dnat}), len(nat.Rules)
	g.tables.ReplaceTable(stack.NATID, nat, n.IPv6)
	dnat.Addr, dnat.Port = n.addr(thisHost), servicePort
	n.sendHandshakes(1, func(pkts []dpr.Packet, flags dprtest.Flags) {
		g.translateOne(pkts[0].Bytes(), flags == dprtest.SYN|dprtest.ACK)
	})
	return g, nil
}

// makeRoute returns a route whose interface computes no checksums. The hooks want to know no more of it.
func makeRoute() (*stack.Route, tcpip.Error) {
	const nic = 1
	s := stack.New(stack.Options{NetworkProtocols: []stack.NetworkProtocolFactory{ipv4.NewProtocol}})
	own := netip.MustParseAddr("192.0.2.1")
	if err := s.CreateNIC(nic, channel.New(0, Long, "")); err != nil {
		return nil, err
	}
	if err := s.AddProtocolAddress(nic, tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: tcpip.FullPrefix(own)}, stack.AddressProperties{}); err != nil {
		return nil, err
	}
	s.AddRoute(tcpip.Route{Destination: header.IPv4EmptySubnet, NIC: nic})
	return s.FindRoute(nic, own, own.Next(), ipv4.ProtocolNumber, false)
}

func (g *gvisorNAT) translate(pkts []dpr.Packet) {
	for i := range pkts {
		g.translateOne(pkts[i].Bytes(), direction(i%2) == reply)
	}
}

func (g *gvisorNAT) translateOne(b []byte, fromServer bool) {
	pkt := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(b)})
	defer pkt.DecRef()
	pkt.RXChecksumValidated = true
	var ok bool
	if g.IPv6 {
		_, _, _, _, ok = parse.IPv6(pkt)
	} else {
		ok = parse.IPv4(pkt)
	}
	switch t := g.tables; {
	case !ok || !parse.TCP(pkt):
		return
	case fromServer:
		ok = t.CheckOutput(pkt, g.route, "out") && t.CheckPostrouting(pkt, g.route, nil, "out")
	default:
		ok = t.CheckPrerouting(pkt, nil, "in") && t.CheckInput(pkt, "in")
	}
	if ok {
		copy(b[copy(b, pkt.NetworkHeader().Slice()):], pkt.TransportHeader().Slice())
	}
}
