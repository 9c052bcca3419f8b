package dprtest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"github.com/google/gopacket"
	"github.com/google/gopacket/layers"
)

// Check returns what is wrong with an IP packet, or nil. It finds lengths that do not match
// each other or the number of bytes, headers that cannot be decoded, a TTL of 0, and wrong
// checksums. The bytes must be the packet alone, without padding. For fragments, only the
// IP header is checked. Packets in IP-in-IP tunnels are checked too, and so are IPv4
// headers quoted in ICMP errors.
//
// Check shares no code with the engine: gopacket decodes, and checksums are computed in the
// simplest way.
func Check(pkt []byte) error {
	if err := checkLengths(pkt); err != nil {
		return err
	}
	c := checker{pkt: pkt}
	return c.checkFrom(firstLayer(pkt))
}

// checkLengths compares the lengths in the IP header with the number of bytes.
func checkLengths(pkt []byte) error {
	switch {
	case len(pkt) >= 20 && pkt[0]>>4 == 4:
		if n := int(pkt[0]&15) * 4; n < 20 || n > len(pkt) {
			return fmt.Errorf("IPv4 header length is %d of %d bytes", n, len(pkt))
		}
		if n := int(binary.BigEndian.Uint16(pkt[2:])); n != len(pkt) {
			return fmt.Errorf("IPv4 total length is %d of %d bytes", n, len(pkt))
		}
	case len(pkt) >= 40 && pkt[0]>>4 == 6:
		if n := 40 + int(binary.BigEndian.Uint16(pkt[4:])); n != len(pkt) {
			return fmt.Errorf("IPv6 header and payload length are %d of %d bytes", n, len(pkt))
		}
	default:
		return fmt.Errorf("no IP packet in %d bytes", len(pkt))
	}
	return nil
}

func firstLayer(pkt []byte) gopacket.LayerType {
	if len(pkt) > 0 && pkt[0]>>4 == 6 {
		return layers.LayerTypeIPv6
	}
	return layers.LayerTypeIPv4
}

// A checker checks the layers of a packet from the outside in.
type checker struct {
	pkt      []byte
	at       int // offset of the layer
	src, dst []byte
	next     layers.IPProtocol // the next header, according to the last one
	done     bool              // the rest is not checked
}

// checkFrom decodes the rest of the packet, starting with the given kind of layer.
func (c *checker) checkFrom(first gopacket.LayerType) error {
	decoded := gopacket.NewPacket(c.pkt[c.at:], first, gopacket.NoCopy)
	for _, layer := range decoded.Layers() {
		if err := c.checkLayer(layer); err != nil || c.done {
			return err
		}
		c.at += len(layer.LayerContents())
	}
	return nil
}

func (c *checker) checkLayer(layer gopacket.Layer) error {
	switch l := layer.(type) {
	case *layers.IPv4:
		return c.checkIPv4(l)
	case *layers.IPv6:
		return c.checkIPv6(l)
	case *layers.IPv6HopByHop:
		c.next = l.NextHeader
	case *layers.IPv6Destination:
		c.next = l.NextHeader
	case *layers.IPSecAH:
		c.next = l.NextHeader
	case *layers.IPv6Routing:
		c.next = l.NextHeader
		if n := len(l.SourceRoutingIPs); l.SegmentsLeft > 0 && n > 0 {
			c.dst = l.SourceRoutingIPs[n-1]
		}
	case *layers.IPv6Fragment:
		return c.checkFragment(l)
	default:
		c.done = true
		return c.checkUpperLayer(layer)
	}
	return nil
}

// checkUpperLayer checks the first layer that is not an IP header. It does not check the payload,
// since gopacket takes anything on port 53 for DNS.
func (c *checker) checkUpperLayer(layer gopacket.Layer) error {
	switch l := layer.(type) {
	case *layers.TCP:
		return c.checkTCP()
	case *layers.UDP:
		return c.checkUDP(l)
	case *layers.ICMPv4:
		return errors.Join(c.checkChecksum("ICMP", 1), c.checkQuote(l.TypeCode.Type()))
	case *layers.ICMPv6:
		return c.checkChecksum("ICMPv6", 58)
	case *gopacket.DecodeFailure:
		if c.mustDecode() {
			return fmt.Errorf("at byte %d: %w", c.at, l.Error())
		}
	}
	return nil
}

// mustDecode reports whether gopacket knows the next layer well enough that a failure to
// decode it means something.
func (c *checker) mustDecode() bool {
	switch c.next {
	case layers.IPProtocolTCP, layers.IPProtocolUDP, layers.IPProtocolICMPv4, layers.IPProtocolICMPv6,
		layers.IPProtocolIPv4, layers.IPProtocolIPv6, layers.IPProtocolIPv6HopByHop, layers.IPProtocolIPv6Routing,
		layers.IPProtocolIPv6Fragment, layers.IPProtocolIPv6Destination, layers.IPProtocolAH:
		return true
	}
	return c.at == 0
}

func (c *checker) checkIPv4(ip *layers.IPv4) error {
	if c.at > 0 {
		return c.checkInner()
	}
	c.src, c.dst, c.next = ip.SrcIP, ip.DstIP, ip.Protocol
	last := ip.Flags&layers.IPv4MoreFragments == 0
	c.done = !last || ip.FragOffset > 0
	switch {
	case ip.TTL == 0:
		return errors.New("IPv4 TTL is 0")
	case sum(ip.Contents) != 0xffff:
		return fmt.Errorf("IPv4 header checksum %#04x is wrong by %#04x", ip.Checksum, sum(ip.Contents))
	}
	return checkFragmentLength(len(ip.Payload), int(ip.FragOffset), last)
}

func (c *checker) checkIPv6(ip *layers.IPv6) error {
	if c.at > 0 {
		return c.checkInner()
	}
	c.src, c.dst, c.next = ip.SrcIP, ip.DstIP, ip.NextHeader
	if ip.HopLimit == 0 {
		return errors.New("IPv6 hop limit is 0")
	}
	return nil
}

func (c *checker) checkInner() error {
	c.done = true
	if err := Check(c.pkt[c.at:]); err != nil {
		return fmt.Errorf("in the tunnel: %w", err)
	}
	return nil
}

// checkFragment checks a fragment header. gopacket does not decode the rest, even if the packet
// is not really fragmented.
func (c *checker) checkFragment(f *layers.IPv6Fragment) error {
	c.done = true
	if f.MoreFragments || f.FragmentOffset > 0 {
		return checkFragmentLength(len(f.Payload), int(f.FragmentOffset), !f.MoreFragments)
	}
	c.done, c.next = false, f.NextHeader
	c.at += len(f.Contents)
	err := c.checkFrom(f.NextHeader.LayerType())
	c.done = true
	return err
}

// checkFragmentLength checks the number of payload bytes of a packet that may be a
// fragment; the offset is in units of eight bytes.
func checkFragmentLength(n, offset int, last bool) error {
	switch {
	case !last && n%8 != 0:
		return fmt.Errorf("fragment of %d bytes is not the last one, and not a multiple of eight", n)
	case offset*8+n > 65535:
		return fmt.Errorf("fragment ends at byte %d", offset*8+n)
	case n == 0 && (offset > 0 || !last):
		return errors.New("fragment is empty")
	}
	return nil
}

func (c *checker) checkTCP() error {
	l4 := c.pkt[c.at:]
	if len(l4) < 20 {
		return fmt.Errorf("TCP header has %d bytes", len(l4))
	}
	if n := int(l4[12]>>4) * 4; n < 20 || n > len(l4) {
		return fmt.Errorf("TCP header length is %d of %d bytes", n, len(l4))
	}
	return c.checkChecksum("TCP", 6)
}

func (c *checker) checkUDP(u *layers.UDP) error {
	switch {
	case int(u.Length) != len(c.pkt)-c.at:
		return fmt.Errorf("UDP length is %d of %d bytes", u.Length, len(c.pkt)-c.at)
	case u.Checksum == 0 && len(c.src) == 4:
		return nil
	case u.Checksum == 0:
		return errors.New("UDP checksum is missing, which IPv6 does not allow")
	}
	return c.checkChecksum("UDP", 17)
}

// checkChecksum checks the checksum over the rest of the packet.
func (c *checker) checkChecksum(name string, proto byte) error {
	l4 := c.pkt[c.at:]
	var pseudo []byte
	if proto != 1 {
		pseudo = append(append(pseudo, c.src...), c.dst...)
		pseudo = binary.BigEndian.AppendUint32(pseudo, uint32(len(l4)))
		pseudo = append(pseudo, 0, 0, 0, proto)
	}
	if s := sum(append(pseudo, l4...)); s != 0xffff {
		return fmt.Errorf("%s checksum is wrong by %#04x", name, s)
	}
	return nil
}

// checkQuote checks the header of the IPv4 packet that an ICMP error quotes.
func (c *checker) checkQuote(kind uint8) error {
	quoted := c.pkt[min(c.at+8, len(c.pkt)):]
	switch kind {
	case layers.ICMPv4TypeDestinationUnreachable, layers.ICMPv4TypeTimeExceeded,
		layers.ICMPv4TypeParameterProblem, layers.ICMPv4TypeRedirect:
	default:
		return nil
	}
	if len(quoted) < 20 || len(quoted) < int(quoted[0]&15)*4 {
		return fmt.Errorf("ICMP error quotes %d bytes", len(quoted))
	}
	if s := sum(quoted[:quoted[0]&15*4]); s != 0xffff {
		return fmt.Errorf("header checksum of the quoted packet is wrong by %#04x", s)
	}
	return nil
}

// sum is the ones' complement sum of RFC 1071, computed as defined.
func sum(b []byte) uint16 {
	var s uint32
	for i, c := range b {
		s += uint32(c) << (8 * (1 - i%2))
		s = s>>16 + s&0xffff
	}
	return uint16(s)
}

// Describe describes a packet in one line: addresses and ports, protocol, other important
// fields, and the number of bytes. The line has none of the payload, and only printable characters.
func Describe(pkt []byte) string {
	decoded := gopacket.NewPacket(pkt, firstLayer(pkt), gopacket.NoCopy)
	if ip := decoded.NetworkLayer(); ip == nil || len(ip.LayerContents()) == 0 {
		return fmt.Sprintf("no IP packet, %d bytes", len(pkt))
	}
	var words []string
	for _, layer := range decoded.Layers() {
		if w := describeLayer(layer); w != "" {
			words = append(words, w)
		}
		if layer == decoded.TransportLayer() && len(layer.LayerPayload()) > 0 {
			break // gopacket guesses a protocol from the port, and its errors quote the payload.
		}
	}
	return fmt.Sprintf("%s, %d bytes", strings.Join(words, ", "), len(pkt))
}

func describeLayer(layer gopacket.Layer) string {
	switch l := layer.(type) {
	case *layers.IPv4:
		s := fmt.Sprintf("%v > %v ttl %d id %#x", l.SrcIP, l.DstIP, l.TTL, l.Id)
		if l.FragOffset > 0 || l.Flags&layers.IPv4MoreFragments != 0 {
			s += fmt.Sprintf(" fragment at %d more %t", int(l.FragOffset)*8, l.Flags&layers.IPv4MoreFragments != 0)
		}
		return s
	case *layers.IPv6:
		return fmt.Sprintf("%v > %v hops %d", l.SrcIP, l.DstIP, l.HopLimit)
	case *layers.IPv6Fragment:
		return fmt.Sprintf("fragment at %d more %t id %#x", int(l.FragmentOffset)*8, l.MoreFragments, l.Identification)
	case *layers.TCP:
		if len(l.Contents) < 20 { // gopacket keeps the layer of a header it could not read
			return "TCP"
		}
		return fmt.Sprintf("TCP %d > %d %v seq %d ack %d win %d payload %d",
			l.SrcPort, l.DstPort, Flags(l.Contents[13]), l.Seq, l.Ack, l.Window, len(l.Payload))
	case *layers.UDP:
		return fmt.Sprintf("UDP %d > %d payload %d", l.SrcPort, l.DstPort, len(l.Payload))
	case *layers.ICMPv4:
		return fmt.Sprintf("ICMP %v", l.TypeCode)
	case *layers.ICMPv6:
		return fmt.Sprintf("ICMPv6 %v", l.TypeCode)
	case *gopacket.DecodeFailure:
		return fmt.Sprintf("cannot decode: %+q", l.Error())
	}
	return ""
}

// Diff describes two packets, and lists the bytes that differ. It returns an empty string if they are equal.
// The text is for people and may change.
func Diff(want, got []byte) string {
	if string(want) == string(got) {
		return ""
	}
	var b strings.Builder
	fmt.Fprintf(&b, "want %s\n got %s\n", Describe(want), Describe(got))
	for i := 0; i < min(len(want), len(got)); i++ {
		if from := i; want[i] != got[i] {
			for i < min(len(want), len(got)) && want[i] != got[i] {
				i++
			}
			fmt.Fprintf(&b, "bytes %d to %d: want %x, got %x\n", from, i-1, want[from:i], got[from:i])
		}
	}
	return b.String()
}
