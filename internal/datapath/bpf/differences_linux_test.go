package bpf

import (
	"bytes"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// A difference is an intended one between the engine alone and the BPF programs.
type difference struct {
	name, reason string
	applies      func(*trial) bool
}

// isSpoiltSYN reports whether a packet is a SYN with a wrong checksum.
func isSpoiltSYN(b []byte) bool {
	var h header.Packet
	if h.Parse(b) != header.OK || h.TCPFlags&(header.SYN|header.ACK) != header.SYN {
		return false
	}
	return h.Version == 4 && checksum.Fold(checksum.Sum(b[:h.L4], 0)) != 0xffff || !h.Fragment && !header.ChecksumOK(b[h.L4:h.Len], h.Proto, &h.Src, &h.Dst)
}

// differOnlyInID reports whether two outputs with IPv4 packets are equal, apart from those packets' identifications.
func differOnlyInID(a, b output) bool {
	withoutID := func(o output) []byte {
		o.b = slices.Clone(o.b)
		ip := header.IPv4(o.packet())
		if ip.ChecksumOK() {
			ip.SetID(0)
			ip.ComputeChecksum()
		}
		return o.b
	}
	return a.to == b.to && bytes.Equal(withoutID(a), withoutID(b))
}

var differences = []difference{
	{
		"malformed packets",
		"The engine checks all headers, and drops what is wrong. The programs read only what names a flow, and leave the rest to the stack that gets the packet.",
		func(x *trial) bool {
			if len(x.engine) == 0 && isSpoiltSYN(x.packet) || !x.script.partial && slices.ContainsFunc(x.before, isSpoiltSYN) { // the programs have tracked it
				return true
			}
			datagram, _ := x.datagramIn(x.in)
			isCutShort := datagram != nil && len(datagram) <= gueLen
			if _, hasTuple := tupleOf(x.packet); x.invalid == header.OK && !isCutShort {
				return x.hdr.IsICMPError() && !hasTuple && x.ignored(x.engine)
			}
			return len(x.engine) == 0
		},
	},
	{
		"IPv6 datagrams without a checksum",
		"They are malformed, too (RFC 8200, section 8.1).",
		func(x *trial) bool {
			return x.hdr.Version == 6 && x.hdr.Proto == header.ProtoUDP && x.hdr.FragOffset == 0 && header.UDP(x.packet[x.hdr.L4:]).Checksum() == 0 && len(x.engine) == 0
		},
	},
	{
		"identifications of long datagrams",
		"The engine fragments these on both datapaths, and each engine draws its own identifications.",
		func(x *trial) bool {
			isWholeDatagram := x.hdr.Version == 4 && x.hdr.Proto == header.ProtoUDP && !x.hdr.Fragment
			return isWholeDatagram && len(x.engine) > 1 && slices.EqualFunc(x.engine, x.bpf, differOnlyInID)
		},
	},
	{
		"fragments that overtake the first",
		"The engine keeps them until the first one has come. The programs cannot keep a packet, so a serving host does not translate it.",
		func(x *trial) bool {
			if x.hdr.FragOffset > 0 {
				return len(x.engine) == 0 && len(x.bpf) == 1
			}
			return x.hdr.Fragment && len(x.bpf) == 1 && len(x.engine) > 1 && slices.Equal(x.engine[0].b, x.bpf[0].b)
		},
	},
	{
		"checksums in the quotes of the host's own errors",
		"The engine may quote a partial checksum. With BPF an error about a reply quotes the translated one, and is translated back " +
			"except for that checksum. Nobody may verify it (RFC 5508, REQ-3).",
		func(x *trial) bool {
			if x.hdr.IsICMPError() || !(x.isOutbound(x.in) && x.bothTo(toStack) || x.script.partial && x.bothTo(toNetwork)) {
				return false
			}
			var a, b header.Packet
			e, _ := tupleOf(x.engine[0].b)
			f, _ := tupleOf(x.bpf[0].b)
			a.Parse(x.engine[0].b)
			b.Parse(x.bpf[0].b)
			b.FragID = a.FragID // it counts the errors
			mtu := func(h *header.Packet, s output) uint32 { return be.Uint32(s.b[h.L4+4:]) }
			return a.IsICMPError() && a == b && e == f && mtu(&a, x.engine[0]) == mtu(&b, x.bpf[0])
		},
	},
	{
		"errors of third parties in the tunnel",
		"The engine relays an error only from the frontend. The programs look at the quote alone. Serving hosts send no others.",
		func(x *trial) bool {
			e, ok := tupleOf(x.packet)
			quotesItsAddrs := e.from.Addr() == x.hdr.Source().Addr() && e.to.Addr() == x.hdr.Destination().Addr()
			return x.fromTunnel() && x.hdr.IsICMPError() && ok && !quotesItsAddrs && len(x.engine) == 0
		},
	},
	{
		"replies to probes",
		"The programs show them to the node. In user space the node takes them out before the engine, to which they are unsolicited.",
		func(x *trial) bool {
			return x.fromTunnel() && datapath.IsProbePort(x.hdr.DstPort) && x.isOwnAddr(x.hdr.Destination().Addr()) && len(x.engine) == 0 && x.unchanged(x.bpf)
		},
	},
	{
		"this host's own addresses in the tunnel",
		"An embedder's hosts may share an address, so the engine serves what peers send there. The programs do that only at addresses that are known to be shared.",
		func(x *trial) bool {
			return x.fromTunnel() && x.isOwnAddr(x.hdr.Destination().Addr()) && len(x.bpf) == 0 && len(x.engine) > 0 && x.engine[0].to == toStack
		},
	},
	{
		"unknown fields of GUE",
		"Package gue drops what it does not understand. The programs check only the cookie, and what they need to find the packet.",
		func(x *trial) bool {
			head, _ := x.datagramIn(x.in)
			if !x.fromTunnel() || len(x.engine) > 0 {
				return false
			}
			known := gueHead(x.cfg.Node, x.cfg.Node, x.packet, false)
			return !bytes.Equal(head[1:6], known[1:6]) || head[7] != 0
		},
	},
	{
		"reply modes",
		"The programs learn from a peer's new flows whether it wants replies back. The engine learns from others, too, since it forgets that in a restart.",
		func(x *trial) bool {
			isRelayed := func(sent []output) bool { return len(sent) > 0 && sent[0].to != toNetwork }
			return x.isOutbound(x.in) && isRelayed(x.engine) != isRelayed(x.bpf) && x.replyModeChanged()
		},
	},
	{
		"handshakes after a reset",
		"The programs record neither a peer's resets nor a SYN that stays here, so they take the next SYN for a retransmitted or a new one. Its client has given up. " +
			"An engine that cannot ask the sockets also ends a connection at its server's first reset, and takes a second one for a refusal.",
		func(x *trial) bool {
			isReset := slices.ContainsFunc(x.before, func(b []byte) bool {
				var h header.Packet
				return h.Parse(x.inner(b)) == header.OK && h.RefusesSYN()
			})
			isSecondReset := x.hdr.RefusesSYN()
			mayDiffer := x.script.chosen != 0 || isSecondReset
			return isReset && mayDiffer && x.hdr.TCPFlags&(header.SYN|header.RST) != 0
		},
	},
	{
		"segments that do not continue a handshake",
		"The programs leave them to the stack, in case the SYN was forged on the ports of a connection that they do not know. " +
			"The engine has entries for this host's connections, too.",
		func(x *trial) bool {
			isOpening := slices.ContainsFunc(x.before, func(b []byte) bool {
				var h header.Packet
				const window = 1 << 16
				return h.Parse(b) == header.OK && h.TCPFlags&header.SYN != 0 && h.Source() == x.hdr.Source() && h.Destination() == x.hdr.Destination() &&
					x.hdr.Seq-h.Seq-1 >= window
			})
			return isOpening && x.script.chosen != 0 && len(x.engine) > 0 && x.engine[0].to != toStack && len(x.bpf) == 1 && x.bpf[0].to == toStack
		},
	},
	{
		"entries for stray segments",
		"A segment of an unknown connection may need an entry, so that the stack's reset reaches the client. The engine makes one only if the " +
			"tuple changes, which spares the kernel a claim. Until that reset, its entry also keeps a SYN here.",
		func(x *trial) bool {
			known := map[tuple]bool{}
			for _, b := range append(slices.Clone(x.before), x.in) {
				var h header.Packet
				e, _ := tupleOf(x.inner(b))
				if h.Parse(x.inner(b)) != header.OK || h.Proto != header.ProtoTCP || e.from != x.hdr.Source() {
					continue
				}
				if !known[e] && h.TCPFlags&(header.SYN|header.RST) == 0 {
					return x.hdr.Proto == header.ProtoTCP && x.differInTuple()
				}
				known[e] = true
			}
			return false
		},
	},
	{
		"padding",
		"The engine removes what follows the IP packet in its frame. The programs leave that to the stack.",
		func(x *trial) bool {
			if len(x.engine) != 1 || !x.bothTo(x.engine[0].to) {
				return false
			}
			padding, same := bytes.CutPrefix(x.bpf[0].b, x.engine[0].b)
			return same && bytes.HasSuffix(x.in, padding) && x.hdr.Len == len(x.engine[0].packet())
		},
	},
	{
		"extension headers in quotes",
		"In the packet that an ICMP error quotes, the programs skip only a fragment header. Servers send no others.",
		func(x *trial) bool { return x.hdr.Version == 6 && x.quotesExtensions() && x.ignored(x.bpf) },
	},
	{
		"the MSS in odd SYNs",
		"The verifier limits the programs' search to ten options. The engine leaves SYNs with FIN or RST alone, which no stack accepts.",
		func(x *trial) bool {
			if x.hdr.TCPFlags&header.SYN == 0 || len(x.engine) != 1 || !x.bothTo(x.engine[0].to) {
				return false
			}
			_, at, found := header.FindMSS(x.packet[x.hdr.L4:])
			isOdd := at-2 >= header.TCPLen+10 || x.hdr.TCPFlags&(header.FIN|header.RST) != 0
			return found && isOdd && len(x.engine[0].b) == len(x.bpf[0].b)
		},
	},
}

// differInTuple reports whether the hosts disagree about a packet's flow, and not only about other bytes.
func (x *trial) differInTuple() bool {
	if len(x.engine) != 1 || !x.bothTo(x.engine[0].to) {
		return true
	}
	a, _ := tupleOf(x.engine[0].packet())
	b, _ := tupleOf(x.bpf[0].packet())
	return a.from != b.from && a.to == b.to
}

// bothTo reports whether each host has sent one packet, to a destination.
func (x *trial) bothTo(p destination) bool {
	return len(x.engine) == 1 && len(x.bpf) == 1 && x.engine[0].to == p && x.bpf[0].to == p
}

// unchanged reports whether a host has let the packet go where it would have gone without carom, with or without padding.
func (x *trial) unchanged(sent []output) bool {
	return len(sent) == 1 && sent[0].to == map[bool]destination{false: toStack, true: toNetwork}[x.isOutbound(x.in)] && bytes.HasPrefix(x.packet, sent[0].b)
}

// ignored reports whether a host has taken the packet for none of its business.
func (x *trial) ignored(sent []output) bool {
	return x.unchanged(sent) || x.fromTunnel() && len(sent) == 0
}

// quotesExtensions reports whether an ICMPv6 error quotes other extension headers than one fragment header.
func (x *trial) quotesExtensions() bool {
	var quote header.Packet
	body := x.packet[min(int(x.hdr.L4)+header.ICMPLen, len(x.packet)):]
	if !x.hdr.IsICMPError() || quote.ParseQuote(body) != header.OK {
		return false
	}
	isOnlyFragment := body[6] == header.ProtoFragment && quote.L4 == header.IPv6Len+header.IPv6FragmentLen
	return quote.L4 > header.IPv6Len && !isOnlyFragment
}

// replyModeChanged reports whether a peer has asked for another reply mode than before, and not only in a SYN.
func (x *trial) replyModeChanged() bool {
	for _, p := range x.peers[:tunnelAndBackPeer] {
		andBack, modes := p.Mode == dpr.TunnelAndBack, map[bool]bool{}
		for _, b := range x.before {
			var h header.Packet
			if h.Parse(x.inner(b)) != header.OK || !slices.ContainsFunc(p.Addrs, func(a netip.Addr) bool { return subnet.Covers(a, h.Destination().Addr()) }) {
				continue
			}
			if len(modes) == 0 && h.TCPFlags != header.SYN {
				modes[andBack] = true
			}
			datagram, _ := x.datagramIn(b)
			modes[len(datagram) > gueLen && datagram[6] != 0] = true
		}
		if len(modes) > 1 {
			return true
		}
	}
	return false
}
