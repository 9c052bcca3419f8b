package hostnet

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
)

// readdressed replaces one address with another in the IP header that begins at byte at. It
// changes no checksum.
func readdressed(b []byte, at int, was, is netip.Addr) []byte {
	b = slices.Clone(b)
	for _, field := range [][2]int{{12, 4}, {16, 4}, {8, 16}, {24, 16}} {
		f := b[at+field[0]:][:field[1]]
		if slices.Equal(f, was.AsSlice()) {
			copy(f, is.AsSlice())
			return b
		}
	}
	panic("the address is not there")
}

// shadowed returns a packet for a peer's address as a server gets it, or an answer as it
// leaves.
func shadowed(b []byte, was, is netip.AddrPort) []byte {
	return readdressed(b, 0, was.Addr(), is.Addr())
}

// quoting readdresses the packet that an ICMP error quotes. That is the second half of the
// error, if it has no options and is as short as possible.
func quoting(b []byte, was, is netip.AddrPort) []byte {
	return readdressed(b, len(b)/2, was.Addr(), is.Addr())
}

// Packets that peers hand over get the shadow address, whichever way they come.
func packetsFromPeers(t *testing.T, k *kernel, s sight) {
	k.requireTunnel(t, s)
	for way := dpr.ByLink; way <= dpr.AndBack; way++ {
		own, peer := k.ends(dpr.PeerID(way))
		at, shadow := s.peer[way], s.shadow[way]
		game := netip.AddrPortFrom(at.Addr(), 1000)
		for _, inside := range []bool{false, true} {
			come := func(b []byte) []byte {
				if inside {
					return enclosed(peer, own, b, false)
				}
				return b
			}
			var list []passage
			for name, b := range map[string][]byte{
				"SYN": dprtest.TCP(s.client, at, syn), "segment": dprtest.TCP(s.client, at, data),
				"datagram":        dprtest.UDP(s.client, game, data),
				"without sum":     dprtest.UDP(s.client, game, dprtest.Options{Checksum: dprtest.None}),
				"headers between": dprtest.TCP(s.client, at, options(s, data)),
			} {
				list = append(list, passage{name, come(b), "pass, shadowed", shadowed(b, at, shadow)})
			}
			for _, b := range dprtest.Fragment(dprtest.UDP(s.client, game, dprtest.Options{Payload: make([]byte, 3000)}), 1280) {
				list = append(list, passage{"fragment", come(b), "pass, shadowed", shadowed(b, at, shadow)})
			}
			answer := dprtest.TCP(at, s.client, data)
			about := dprtest.TooBig(s.client.Addr(), answer, 1280, dprtest.ShortQuote)
			other := dprtest.TCP(s.client, netip.AddrPortFrom(at.Addr(), 81), syn)
			list = append(list,
				passage{"error", come(about), "pass, shadowed", quoting(shadowed(about, at, shadow), at, shadow)},
				passage{"another port", come(other), map[bool]string{false: "pass, not service", true: "drop, not service"}[inside], nil},
			)
			t.Run(way.String()+map[bool]string{false: "", true: ", inside UDP"}[inside], func(t *testing.T) {
				k.pass(t, k.datapath.objects.Ingress, list)
			})
		}
	}
}

// Packets for this host's end of the tunnels are accepted only from members.
func packetsInsideUDP(t *testing.T, k *kernel, s sight) {
	k.requireTunnel(t, s)
	own, peer := k.ends(tunnelled)
	_, other := k.ends(linked)
	at, shadow := s.peer[dpr.ByTunnel], s.shadow[dpr.ByTunnel]
	inner := dprtest.TCP(s.client, at, data)
	capable := data
	capable.TOS = 2 // ECN-capable (RFC 3168)
	marked := dprtest.TCP(s.client, at, capable)
	congested := ofClass(slices.Clone(marked), 3)
	good := enclosed(peer, own, inner, false)
	gueAt := len(good) - len(inner) - 16
	with := func(at int, value ...byte) []byte {
		b := slices.Clone(good)
		copy(b[gueAt+at:], value)
		return b
	}
	stranger := netip.AddrPortFrom(peer.Addr().Prev().Prev().Prev().Prev(), 6080)
	k.pass(t, k.datapath.objects.Ingress, []passage{
		{"right", good, "pass, shadowed", shadowed(inner, at, shadow)},
		{"congested on its way", ofClass(enclosed(peer, own, marked, false), 3), "pass, shadowed", shadowed(congested, at, shadow)},
		{"congested, and cannot say so", ofClass(slices.Clone(good), 3), "drop", nil},
		{"wrong cookie", with(8, good[gueAt+8]+1), "drop, bad cookie", nil},
		{"another one's cookie", readdressed(good, 0, peer.Addr(), other.Addr()), "drop, bad cookie", nil},
		{"no cookie", with(8, make([]byte, 8)...), "drop, bad cookie", nil},
		{"what follows the cookies", with(8, binary.NativeEndian.AppendUint64(nil, uint64(k.flows.slots[target{peer: tunnelled}]))...), "drop, bad cookie", nil},
		{"no private field", with(0, 0), "drop, bad cookie", nil},
		{"another version", with(0, 0x43), "drop, bad cookie", nil},
		{"neither IPv4 nor IPv6", with(1, 6), "drop, bad cookie", nil},
		{"stranger", enclosed(stranger, own, inner, false), "drop, unknown peer", nil},
		{"with the C bit", with(0, 0x23), "drop, bad cookie", nil},
		{"too short", dprtest.UDP(peer, own, dprtest.Options{Payload: []byte{3}}), "pass", nil},
		{"for another port", enclosed(peer, netip.AddrPortFrom(own.Addr(), 6081), inner, false), "pass, not service", nil},
	})
}

// Answers that come back inside UDP go to their clients if the flow was handed to the peer
// that sends them.
func answersFromPeers(t *testing.T, k *kernel, s sight) {
	k.requireTunnel(t, s)
	defer k.carry(t, s, back)()
	own, peer := k.ends(back)
	_, other := k.ends(tunnelled)
	answer, last := dprtest.TCP(s.own, s.client, data), data
	last.TTL = 1
	game := dprtest.UDP(s.game, s.client, data)
	none := dprtest.TCP(s.own, s.game, data)
	parts := dprtest.Fragment(dprtest.UDP(s.game, s.client, dprtest.Options{Payload: make([]byte, 3000)}), 1280)
	k.pass(t, k.datapath.objects.Ingress, []passage{
		{"segment", enclosed(peer, own, answer, false), "redirect, to client", hopped(answer)},
		{"datagram", enclosed(peer, own, game, false), "redirect, to client", hopped(game)},
		{"later fragment", enclosed(peer, own, parts[1], false), "drop, unsolicited", nil},
		{"first fragment", enclosed(peer, own, parts[0], false), "redirect, to client", hopped(parts[0])},
		{"later fragment behind it", enclosed(peer, own, parts[1], false), "redirect, to client", hopped(parts[1])},
		{"no fragment of it", enclosed(peer, own, dprtest.UDP(s.game, withPort(s.client, 9), data), false), "drop, unsolicited", nil},
		{"last hop", enclosed(peer, own, dprtest.TCP(s.own, s.client, last), false), "drop, unsolicited", nil},
		{"of no flow", enclosed(peer, own, none, false), "drop, unsolicited", nil},
		{"of another peer's", enclosed(other, own, answer, false), "drop, unsolicited", nil},
	})
}

// Answers from shadow addresses leave from the address that was dialled.
func answersToPeers(t *testing.T, k *kernel, s sight) {
	k.requireTunnel(t, s)
	for way := dpr.ByLink; way <= dpr.AndBack; way++ {
		at, shadow := s.peer[way], s.shadow[way]
		own, peer := k.ends(dpr.PeerID(way))
		accepted := accept
		accepted.MSS = min(accepted.MSS, k.segmentSize(s, way))
		reach := func(inside bool, b []byte) []byte {
			if inside {
				return enclosed(own, peer, b, way == dpr.AndBack)
			}
			return b
		}
		for _, inside := range []bool{false, true}[:min(2, int(way))] {
			// The latest SYN decides how answers go back.
			verdict, _ := k.run(t, k.datapath.objects.Ingress, enclosed(peer, own, dprtest.TCP(s.client, at, syn), inside))
			require.Equal(t, "pass, shadowed", verdict)
			expected := map[bool]string{false: "pass", true: "redirect"}[inside]
			var list []passage
			for name, b := range map[string][]byte{
				"segment": dprtest.TCP(shadow, s.client, data), "datagram": dprtest.UDP(shadow, s.client, data),
			} {
				list = append(list, passage{name, b, expected, reach(inside, shadowed(b, shadow, at))})
			}
			question := dprtest.UDP(s.client, shadow, data)
			about := dprtest.PortUnreachable(shadow.Addr(), question, dprtest.ShortQuote)
			list = append(list,
				passage{"SYN and ACK", dprtest.TCP(shadow, s.client, accept), expected, reach(inside, dprtest.TCP(at, s.client, accepted))},
				passage{"error", about, expected, reach(inside, quoting(shadowed(about, shadow, at), shadow, at))},
			)
			t.Run(way.String()+map[bool]string{false: "", true: ", inside UDP"}[inside], func(t *testing.T) {
				k.pass(t, k.datapath.objects.Egress, list)
			})
		}
	}
	free := netip.AddrPortFrom(shadowOf(s.client.Addr(), func(netip.Addr) bool { return false }), port)
	k.pass(t, k.datapath.objects.Egress, []passage{
		{"of nobody's shadow", dprtest.TCP(free, s.client, data), "drop, stray shadow", nil},
		{"of this host's own", dprtest.TCP(s.own, s.client, syn), "pass", nil},
		{"for a shadow", dprtest.TCP(s.own, free, syn), "pass", nil},
	})
}
