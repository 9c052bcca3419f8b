package steer

import (
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// What Write delivers passes an interface's egress path before a tc filter redirects it to ingress. So it passes the
// nftables chains of the egress hook, where an anti-spoofing rule would drop it, and the router would lose every
// packet that it captures. Therefore a canary takes that path before each heartbeat, and the heartbeat is skipped if
// the canary is dropped. The kernel reports the drop at once, and the router's own table drops the canaries that
// arrive.

// A canary looks like a client's packet for a service.
type canary struct {
	packet dpr.Packet
	on     nic
}

// makeCanaries returns one for each service, family and ingress interface.
func (p *addrTable) makeCanaries(services []dpr.Service) (list []canary) {
	for _, s := range services {
		covered := map[[2]int]bool{}
		for _, a := range s.Addrs {
			on := p.addrs[a].ingress
			if kind := [2]int{on.index, a.BitLen()}; on.index != 0 && !covered[kind] {
				covered[kind] = true
				list = append(list, canary{makeCanaryPacket(s.Proto, netip.AddrPortFrom(a, s.Port)), on})
			}
		}
	}
	return list
}

// makeCanaryPacket returns the first packet of a flow from the family's canarySource.
func makeCanaryPacket(proto dpr.Proto, to netip.AddrPort) dpr.Packet {
	const port, length, hops = 49152, header.TCPLen, 64
	f := families[to.Addr().BitLen()/128]
	b := make([]byte, f.headerLen+length)
	src, dst, l4 := f.canarySource.As16(), to.Addr().As16(), b[f.headerLen:]
	if to.Addr().Is4() {
		header.PutIPv4(b, &header.IPv4Fields{TotalLen: len(b), TTL: hops, Protocol: uint8(proto), Src: src, Dst: dst})
	} else {
		header.PutIPv6(b, &header.IPv6Fields{PayloadLen: length, HopLimit: hops, NextHeader: uint8(proto), Src: src, Dst: dst})
	}
	// Its checksum or its length is wrong, so that no server gets it while the router's table is missing.
	if proto == dpr.TCP {
		header.PutTCP(l4, &header.TCPFields{SrcPort: port, DstPort: to.Port(), Flags: header.SYN})
	} else {
		header.PutUDP(l4, &header.UDPFields{SrcPort: port, DstPort: to.Port(), Length: length + 1})
	}
	return dpr.Packet{Buf: b, Len: len(b)}
}

// checkDelivery sends the canaries, and returns an error if one is dropped.
func (d *Device) checkDelivery() error {
	d.socketsMu.RLock()
	defer d.socketsMu.RUnlock()
	p := d.addrs.Load()
	if p == nil || !p.complete || d.packet < 0 { // without the filters, they would leave the host
		return nil
	}
	b := batches.Get().(*batch)
	defer batches.Put(b)
	for i := range p.canaries {
		c := &p.canaries[i]
		b.add(&c.packet, c.on)
		_, err := b.Send(d.packet, 0)
		b.Reset()
		if errors.Is(err, unix.ENOBUFS) {
			return fmt.Errorf("a filter on %s drops clients' packets, which the router delivers through that interface's egress: "+
				"let its nftables chain with \"hook egress\" begin with: meta mark %#x accept", c.on.name, uint32(markDeliver))
		}
	}
	return nil
}
