package rewrite

import (
	"github.com/google/gopacket"
	"github.com/google/gopacket/layers"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// An address is no longer than its family needs, which makes the map faster.
type address interface{ [4]byte | [16]byte }

type tuple[A address] struct {
	src, dst         A
	srcPort, dstPort layers.TCPPort
}

// A gopacketNAT decodes in the fastest way that gopacket has. It has no timeouts and no TCP states, and is not
// safe for concurrent use.
type gopacketNAT[A address] struct {
	*network
	table   map[tuple[A]]header.PackedTuple // by both directions
	parser  *gopacket.DecodingLayerParser
	ip4     layers.IPv4
	ip6     layers.IPv6
	tcp     layers.TCP
	payload gopacket.Payload
	decoded []gopacket.LayerType
	out     [Batch]gopacket.SerializeBuffer
}

// addGopacket adds both contestants that use gopacket. They share the map.
func addGopacket[A address](n *network, add func(string, func([]dpr.Packet))) {
	g := &gopacketNAT[A]{network: n, table: make(map[tuple[A]]header.PackedTuple, 2*n.Flows)}
	first := layers.LayerTypeIPv4
	if n.IPv6 {
		first = layers.LayerTypeIPv6
	}
	g.parser = gopacket.NewDecodingLayerParser(first)
	g.parser.SetDecodingLayerContainer(gopacket.DecodingLayerSparse(nil).Put(&g.ip4).Put(&g.ip6).Put(&g.tcp))
	g.parser.IgnoreUnsupported, g.parser.IgnorePanic = true, true
	for i := range g.out {
		g.out[i] = gopacket.NewSerializeBufferExpectedSize(Long, 0)
	}
	for i := range n.flows {
		for _, dir := range []direction{request, reply} {
			from := n.arriving(&n.flows[i], dir)
			key := tuple[A]{A(from.src.Addr().AsSlice()), A(from.dst.Addr().AsSlice()), layers.TCPPort(from.src.Port()), layers.TCPPort(from.dst.Port())}
			g.table[key] = n.leaving(&n.flows[i], dir).packed()
		}
	}
	add(Gopacket, g.serialize)
	add(InPlace, g.patch)
}

// lookUp decodes a packet and returns its new ends.
func (g *gopacketNAT[A]) lookUp(pkt []byte) (header.PackedTuple, bool) {
	if g.parser.DecodeLayers(pkt, &g.decoded) != nil || len(g.decoded) < 2 {
		return header.PackedTuple{}, false
	}
	src, dst := g.ip4.SrcIP, g.ip4.DstIP
	if g.IPv6 {
		src, dst = g.ip6.SrcIP, g.ip6.DstIP
	}
	to, known := g.table[tuple[A]{A(src), A(dst), g.tcp.SrcPort, g.tcp.DstPort}]
	return to, known
}

// serialize changes the layers, and lets gopacket make a new packet of them.
func (g *gopacketNAT[A]) serialize(pkts []dpr.Packet) {
	for i := range pkts {
		p := &pkts[i]
		to, known := g.lookUp(p.Bytes())
		if !known {
			continue
		}
		var ip interface {
			gopacket.NetworkLayer
			gopacket.SerializableLayer
		}
		if g.IPv6 {
			ip = &g.ip6
			putAddr(g.ip6.SrcIP, to.Src)
			putAddr(g.ip6.DstIP, to.Dst)
		} else {
			ip = &g.ip4
			be.PutUint32(g.ip4.SrcIP, uint32(to.Src[1]))
			be.PutUint32(g.ip4.DstIP, uint32(to.Dst[1]))
		}
		g.tcp.SrcPort, g.tcp.DstPort, g.payload = layers.TCPPort(to.SrcPort), layers.TCPPort(to.DstPort), g.tcp.Payload
		if g.tcp.SetNetworkLayerForChecksum(ip) == nil &&
			gopacket.SerializeLayers(g.out[i], gopacket.SerializeOptions{ComputeChecksums: true}, ip, &g.tcp, &g.payload) == nil {
			p.Buf, p.Off = g.out[i].Bytes(), 0
		}
	}
}

func putAddr(b []byte, a [2]uint64) {
	be.PutUint64(b, a[0])
	be.PutUint64(b[8:], a[1])
}

// patch changes the packets where they are, and updates their checksums.
func (g *gopacketNAT[A]) patch(pkts []dpr.Packet) {
	for i := range pkts {
		b := pkts[i].Bytes()
		to, known := g.lookUp(b)
		if !known {
			continue
		}
		header.RewriteTCP(b, len(b)-len(g.tcp.Contents)-len(g.tcp.Payload), &to, false)
	}
}
