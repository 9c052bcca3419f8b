package datapath

import (
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// PadProbe returns a probe with the padding that Datapath.SendProbe describes. node is the peer's address, and pathMTU
// the length of the longest inner packet in that forwarding mode.
func PadProbe(p *dpr.Packet, mode dpr.ForwardingMode, node netip.Addr, mtu, pathMTU int) dpr.Packet {
	if mtu == 0 {
		return *p
	}
	if mode != dpr.L2 {
		mtu -= header.TunnelOverhead(node.Unmap().Is6())
	}
	length := max(p.Len, min(mtu, pathMTU))
	padded := *p
	padded.Buf, padded.Off, padded.Len = make([]byte, dpr.Headroom+length), dpr.Headroom, length
	copy(padded.Bytes(), p.Bytes())
	return padded
}
