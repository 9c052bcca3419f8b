package gvisornat

import (
	"errors"
	"math/rand"
	"net/netip"
	"testing"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/header/parse"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"github.com/carom-dpr/carom/internal/lab/bench/rewrite"
)

var rival = rewrite.Rival{Name: "gVisor", Open: open}

func TestGvisorMakesTheSameBytes(t *testing.T) { rewrite.Test(t, rival) }

// BenchmarkRewrite has few flows. gVisor's table always has 16,384 buckets, so many would only measure long chains.
func BenchmarkRewrite(b *testing.B) { rewrite.Benchmark(b, rewrite.Cases(rewrite.Few), rival) }

// A gvisorNAT is gVisor's connection tracking with rules for NAT. A packet is copied into one of its pooled
// buffers and passes two hooks, without the rest of the stack. Its checksum is updated, but not verified.
type gvisorNAT struct {
	isIPv6 bool
	tables *stack.IPTables
	route  *stack.Route
}

func open(server netip.AddrPort) (func([]byte, bool), error) {
	route, err := makeRoute()
	if err != nil {
		return nil, errors.New(err.String())
	}
	g := &gvisorNAT{server.Addr().Is6(), stack.DefaultTables(tcpip.NewStdClock(), rand.New(rand.NewSource(1))), route}
	family, filter := header.IPv4ProtocolNumber, stack.EmptyFilter4()
	if g.isIPv6 {
		family, filter = header.IPv6ProtocolNumber, stack.EmptyFilter6()
	}
	dnat := &stack.DNATTarget{NetworkProtocol: family, ChangeAddress: true, ChangePort: true}
	nat := g.tables.GetTable(stack.NATID, g.isIPv6)
	nat.Rules, nat.BuiltinChains[stack.Prerouting] = append(nat.Rules, stack.Rule{Filter: filter, Target: dnat}), len(nat.Rules)
	g.tables.ReplaceTable(stack.NATID, nat, g.isIPv6)
	dnat.Addr, dnat.Port = server.Addr(), server.Port()
	return g.translate, nil
}

// makeRoute returns a route whose interface computes no checksums. The hooks want to know no more of it.
func makeRoute() (*stack.Route, tcpip.Error) {
	const nic = 1
	s := stack.New(stack.Options{NetworkProtocols: []stack.NetworkProtocolFactory{ipv4.NewProtocol}})
	own := netip.MustParseAddr("192.0.2.1")
	if err := s.CreateNIC(nic, channel.New(0, rewrite.Long, "")); err != nil {
		return nil, err
	}
	if err := s.AddProtocolAddress(nic, tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: tcpip.FullPrefix(own)}, stack.AddressProperties{}); err != nil {
		return nil, err
	}
	s.AddRoute(tcpip.Route{Destination: header.IPv4EmptySubnet, NIC: nic})
	return s.FindRoute(nic, own, own.Next(), ipv4.ProtocolNumber, false)
}

func (g *gvisorNAT) translate(b []byte, fromServer bool) {
	pkt := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(b)})
	defer pkt.DecRef()
	pkt.RXChecksumValidated = true
	var ok bool
	if g.isIPv6 {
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
