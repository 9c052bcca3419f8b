package datapath

import (
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// PadProbe returns a probe with the padding that Datapath.SendProbe describes. node is the peer's address, and
// fits the length of the longest packet that the way takes.
func PadProbe(p *dpr.Packet, by dpr.ForwardingMode, node netip.Addr, mtu, fits int) dpr.Packet {
	if mtu == 0 {
		return *p
	}
	if by != dpr.L2 {
		mtu -= header.TunnelOverhead(node.Unmap().Is6())
	}
	length := max(p.Len, min(mtu, fits))
	if header.Version(p.Bytes()) == 6 {
		length = max(length, header.IPv6MinMTU) // IPv6 clients send packets of this length in any case
	}
	long := *p
	long.Buf, long.Off, long.Len = make([]byte, dpr.Headroom+length), dpr.Headroom, length
	copy(long.Bytes(), p.Bytes())
	return long
}
