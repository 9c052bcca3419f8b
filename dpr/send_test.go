package dpr_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// newNarrow returns a fixture whose path to h2 carries 48 bytes after an IPv4 header.
func newNarrow(t *testing.T) *fixture {
	b := newFixture(t, small)
	require.NoError(t, b.SetPeers([]dpr.Peer{{Name: "h2", MTU: 68}}))
	return b
}

func TestNumberOfFragments(t *testing.T) {
	for _, tt := range []struct{ pieces, extra, lost int }{{2, 4, 0}, {1025, 4096, 0}, {1026, 4096, 1}} {
		b := newNarrow(t)
		for range 4 {
			first := b.fromNetwork(datagram(client, tt.pieces*48-8, dprtest.Options{}))
			var parsed header.Packet
			require.Zero(t, parsed.Parse(first.Bytes()))
			require.False(t, parsed.DF)
		}
		require.Len(t, b.takeDeferred(), tt.extra)
		require.Zero(t, b.DeferredCounts())
		require.EqualValues(t, tt.lost, b.Stats().Drops["fragment-lost"])
	}
}

func TestRubbishAfterIPOptionsIsNotCopiedToFragments(t *testing.T) {
	b := newNarrow(t)
	b.send(datagram(client, 48, dprtest.Options{IPOptions: []byte{0, 0x82, 255, 0}}))
	require.EqualValues(t, 0x45, b.takeDeferred()[0].Bytes()[0])
}

func TestHeadersThatFillThePathAreTooBig(t *testing.T) {
	data := dprtest.TCP(client, vip, dprtest.Options{Flags: ack, Seq: 1, TCPOptions: make([]byte, 28), Payload: []byte{1, 2}})
	b := newNarrow(t)
	b.requireForward(b.fromNetwork(tcp(syn, 0, 0)), "h2")
	require.Equal(t, dpr.ToNetwork, b.fromNetwork(data).Verdict)
	require.NoError(t, b.SetPeers([]dpr.Peer{{Name: "h2", MTU: 69}}))
	b.requireForward(b.fromNetwork(data), "h2")
}

// Only QUIC adapts to an ICMP error, so other datagrams take the tunnel whole, in both directions.
func TestLongDatagramsStayWholeUnlessTheyAreQUIC(t *testing.T) {
	long := dprtest.Options{Payload: make([]byte, 1450), DF: true}
	for name, tt := range map[string]struct {
		isQUIC         bool
		request, reply dpr.Verdict
		errors         int
	}{
		"UDP":  {false, dpr.ToPeer, dpr.ToPeer, 0},
		"QUIC": {true, dpr.ToNetwork, dpr.ToStack, 1},
	} {
		for i, from := range []netip.AddrPort{client, client6} {
			t.Run(name+" from "+from.String(), func(t *testing.T) {
				check := func(b *fixture, want dpr.Verdict, sent []byte) {
					t.Helper()
					p := b.fromNetwork(sent)
					require.Equal(t, want, p.Verdict)
					require.EqualValues(t, tt.errors, b.Stats().Errors)
					require.Equal(t, tt.isQUIC, p.Len != len(sent))
					require.Empty(t, b.takeDeferred(), "no fragments")
				}
				own := netip.AddrPortFrom(ownAddrs[i], 53)
				entry := newFixture(t, small)
				require.NoError(t, entry.SetConstraints("dns", choice.Constraints{QUIC: tt.isQUIC}))
				check(entry, tt.request, dprtest.UDP(from, own, long))

				serving := newNATFixture(t, dpr.Config{}, false)
				require.NoError(t, serving.SetConstraints("dns", choice.Constraints{QUIC: tt.isQUIC}))
				short := dprtest.UDP(from, netip.AddrPortFrom(h3Addrs[i], 53), dprtest.Options{Payload: []byte{1}})
				require.Equal(t, dpr.ToStack, serving.plan(viaTunnelAndBack, from).inject(short).Verdict)
				check(serving.fixture, tt.reply, dprtest.UDP(own, from, long))
			})
		}
	}
}

func TestTimeExceededNeedsRoomOnlyForItsHeaders(t *testing.T) {
	b := newFixture(t, small)
	data := datagram(client6, 1, dprtest.Options{TTL: 1})
	pkts := []dpr.Packet{{Buf: append(make([]byte, 48), data...), Off: 48, Len: len(data)}}
	b.Process(pkts, b.now)
	require.Equal(t, dpr.ToNetwork, pkts[0].Verdict)
	require.EqualValues(t, 3, pkts[0].Bytes()[40], "the type in ICMPv6")
}

func TestLaterFragmentExpiresSilently(t *testing.T) {
	b := newFixture(t, small)
	first, second := twoFragments(client, dns, 1)
	second[8] = 1 // TTL
	b.send(first)
	require.Equal(t, dpr.Drop, b.fromNetwork(second).Verdict)
}

func TestOneHopLeftIsEnough(t *testing.T) {
	b, o := newFixture(t, small), dprtest.Options{TTL: 2}
	b.requireForward(b.fromNetwork(dprtest.UDP(client, dns, o)), "h2")
	require.Equal(t, dpr.ToNetwork, b.fromPeer("h2", dprtest.UDP(dns, client, o)).Verdict)
}

func TestIPHeadersOfReplies(t *testing.T) {
	b, o := newFixture(t, small), dprtest.Options{TTL: 1}
	expired, expired6 := datagram(client, 1, o), datagram(client6, 1, o)
	b.send(expired, expired6)
	b.choose("")
	pkts := []dpr.Packet{packet(expired), packet(tcp(syn, 0, 0)), packet(expired6)}
	b.Process(pkts, b.now)
	for i, want := range []struct {
		proto uint8
		id    uint32
	}{{1, 2}, {6, 3}, {58, 0}} { // identifications count the replies
		var h header.Packet
		require.Equal(t, header.OK, h.Parse(pkts[i].Bytes()))
		require.Equal(t, []any{want.proto, want.id, uint8(64)}, []any{h.Proto, h.FragID, h.HopLimit})
	}
	require.EqualValues(t, 5, b.Stats().Errors)
}
