package datapath

import (
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A probe is a SYN by which a host tests a path to a peer. The peer's router answers it with a reset, so the peer's
// firewall and servers never see it. The two lowest bits of the probe's source port say which dpr.ForwardingMode it
// tests. Clients may use the same source ports. But unlike a client's SYN, a probe has the TCP window ProbeWindow, and
// its source is an address of the probing host or ForeignSource.
const (
	// FirstProbePort is the first of the ports that probes come from, and ProbePortCount is their number.
	FirstProbePort = 4096
	ProbePortCount = 4096
	// ProbeWindow is the TCP window of probes and of their replies.
	ProbeWindow = 0xca81
)

// ForeignSource returns the source address for a probe that imitates a client of the frontend. No machine has that
// address. So a network that drops packets with another machine's source drops the probe, as it would a redirected
// client's packet, and no switch learns a wrong place for a real address. For IPv4 it is the dummy address of RFC 7600,
// and for IPv6 it is in the dummy prefix of RFC 9780.
//
// Limit: a firewall between the hosts that admits only certain clients must admit these addresses, too. Otherwise the
// mode L2 is never chosen. If L2 is forced, probes come from the host's own address instead, so they can pass where real
// clients fail, as after a guest has migrated to another node of Proxmox.
func ForeignSource(frontend netip.Addr) netip.Addr {
	if frontend.Is4() {
		return foreignSource4
	}
	return foreignSource6
}

var (
	foreignSource4 = netip.MustParseAddr("192.0.0.8")
	foreignSource6 = netip.MustParseAddr("100:0:0:1::8")
)

// IsProbePort reports whether probes come from the port.
func IsProbePort(port uint16) bool {
	return FirstProbePort <= port && port < FirstProbePort+ProbePortCount
}

// PadProbe returns a probe that is padded with zeros to pathMTU, the length of the longest client's packet that the
// forwarding mode can take to the peer. With a tunnel's headers, the probe is at most mtu bytes long; with an mtu of 0
// it is not padded. node is the peer's address, whose IP version decides the length of those headers.
func PadProbe(p *dpr.Packet, mode dpr.ForwardingMode, node netip.Addr, mtu, pathMTU int) dpr.Packet {
	if mtu == 0 {
		return *p
	}
	if mode != dpr.L2 {
		mtu -= header.TunnelOverhead(node.Unmap().Is6())
	}
	length := max(p.Len, min(mtu, pathMTU))
	padded := *p
	padded.Buf = make([]byte, dpr.Headroom+length)
	padded.Off = dpr.Headroom
	padded.Len = length
	copy(padded.Bytes(), p.Bytes())
	return padded
}

// NewSegment returns a TCP segment without data, such as a probe. The ports of fields are ignored.
func NewSegment(from, to netip.AddrPort, fields header.TCPFields) dpr.Packet {
	buf := header.AppendSegment(make([]byte, dpr.Headroom, dpr.Headroom+header.IPv6Len+header.TCPLen), from, to, fields)
	return dpr.Packet{Buf: buf, Off: dpr.Headroom, Len: len(buf) - dpr.Headroom}
}
