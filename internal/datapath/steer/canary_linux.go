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
// the canary does not arrive. The router's own table notes the ports of those that do, and drops them. The result of
// the system call says nothing: some kernels report a drop for each packet that a filter redirects.

// firstCanaryPort is the source port of the first canary. The others have the following ones.
const firstCanaryPort = 49152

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
				list = append(list, canary{makeCanaryPacket(s.Proto, uint16(firstCanaryPort+len(list)), netip.AddrPortFrom(a, s.Port)), on})
			}
		}
	}
	return list
}

// makeCanaryPacket returns the first packet of a flow from the family's canarySource.
func makeCanaryPacket(proto dpr.Proto, port uint16, to netip.AddrPort) dpr.Packet {
	const length, hops = header.TCPLen, 64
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

// checkDelivery sends the canaries, and returns an error if one has not arrived.
func (d *Device) checkDelivery() error {
	d.socketsMu.RLock()
	defer d.socketsMu.RUnlock()
	p := d.addrs.Load()
	if p == nil || !p.complete || d.packet < 0 { // without the filters, they would leave the host
		return nil
	}
	arrived := map[int]bool{}
	b := batches.Get().(*batch)
	defer batches.Put(b)
	for i := range p.canaries {
		c := &p.canaries[i]
		b.add(&c.packet, c.on)
		_, err := b.Send(d.packet, 0)
		b.Reset()
		if errors.Is(err, unix.ENETDOWN) {
			arrived[firstCanaryPort+i] = true // no client comes by that interface, and the others still work
		}
	}
	d.canaryMu.Lock()
	defer d.canaryMu.Unlock()
	for i, f := range families {
		if !d.familyInUse[i].Load() {
			continue
		}
		if err := f.listElements(d.canaryConn, setCanaries, func(port, _ []byte) { arrived[int(big.Uint16(port))] = true }); err != nil {
			return wrapNftError(err)
		}
	}
	for i, c := range p.canaries {
		if !arrived[firstCanaryPort+i] {
			return fmt.Errorf("%s has no carrier, or a filter there drops clients' packets, which the router delivers through that interface's egress: "+
				"let its nftables chain with \"hook egress\" begin with: meta mark %#x accept", c.on.name, uint32(markDeliver))
		}
	}
	return nil
}
