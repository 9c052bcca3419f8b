// Package header reads and writes the headers of IPv4, IPv6, TCP, UDP and ICMP.
//
// It has two halves. [Packet.Parse] reads a packet from outside once, decides whether its
// headers can be trusted, and stores what an engine needs to know. The views ([IPv4],
// [IPv6], [TCP], [UDP], [ICMP]) are byte slices with accessors for the fields. They check
// nothing, and are for bytes that Parse has accepted or that the caller wrote. A view
// shares the packet's memory.
//
// Nothing here allocates, keeps its arguments, or verifies a checksum unless asked to.
package header

import (
	"encoding/binary"
	"net/netip"
)

// Protocol numbers of the IP header and of IPv6 extension headers (IANA).
const (
	ProtoHopByHop = 0
	ProtoICMP     = 1
	ProtoIPIP     = 4
	ProtoTCP      = 6
	ProtoUDP      = 17
	ProtoIPv6     = 41
	ProtoRouting  = 43
	ProtoFragment = 44
	ProtoESP      = 50
	ProtoAH       = 51
	ProtoICMPv6   = 58
	ProtoNone     = 59
	ProtoDestOpts = 60
)

// Lengths of headers, in bytes, without options.
const (
	IPv4Len         = 20
	IPv4MaxLen      = 60
	IPv6Len         = 40
	IPv6FragmentLen = 8
	TCPLen          = 20
	UDPLen          = 8
	ICMPLen         = 8
)

// The smallest MTU, in bytes, that a link of each version must have (RFC 791, RFC 8200). No
// ICMP error announces less.
const (
	IPv4MinMTU = 68
	IPv6MinMTU = 1280
)

var be = binary.BigEndian

// An Addr is an IPv6 address, or an IPv4 address in its v4-mapped form
// (::ffff:192.0.2.1), so that both versions share code and tables. It converts
// to and from netip with netip.AddrFrom16 and netip.Addr.As16.
type Addr = [16]byte

// mapV4 writes the v4-mapped form of the first four bytes of b to a, which must be zero. It
// writes in place: loading an Addr that was just stored in parts would stall the parser.
func mapV4(a *Addr, b []byte) {
	be.PutUint64(a[8:], 0xffff<<32|uint64(be.Uint32(b))) // one store, so that later loads need not wait
}

// Version returns the version that the first nibble of a packet names, 0 for an
// empty packet.
func Version(b []byte) uint8 {
	if len(b) == 0 {
		return 0
	}
	return b[0] >> 4
}

// Destination returns the destination address of an IP packet, or the zero Addr if b has no IP header.
func Destination(b []byte) netip.Addr {
	switch {
	case len(b) >= IPv4Len && Version(b) == 4:
		return netip.AddrFrom4([4]byte(IPv4(b).Dst()))
	case len(b) >= IPv6Len && Version(b) == 6:
		return netip.AddrFrom16([16]byte(IPv6(b).Dst()))
	}
	return netip.Addr{}
}
