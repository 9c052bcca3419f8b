package dpr_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A turn is one packet of a conversation between a client and a frontend.
type turn struct {
	name      string
	isReply   bool
	via       string // the peer whose tunnel it comes from
	flags     dprtest.Flags
	seq, ack  uint32
	window    uint16
	isDropped bool
}

func (tn turn) packet(b *fixture, from, to netip.AddrPort) dpr.Packet {
	build := dprtest.TCP
	if to == dns {
		build = dprtest.UDP
	}
	if tn.isReply {
		from, to = to, from
	}
	p := packet(build(from, to, dprtest.Options{Flags: tn.flags, Seq: tn.seq, Ack: tn.ack, Window: tn.window}))
	if tn.via != "" {
		p.From = b.PeerID(tn.via)
		p.FromMode = dpr.Tunnel
	}
	return p
}

// A pointer that passes an interface moves its target to the heap, which no reader of the code sees.
func TestNoTurnOfAFlowAllocates(t *testing.T) {
	skipUnderRaceDetector(t)
	stores := map[string]func() control.Config{
		"table":     func() control.Config { return control.Config{} },
		"steered":   func() control.Config { return control.Config{QueryPeers: true, Steering: new(fakeSteering)} },
		"offloaded": func() control.Config { return control.Config{QueryPeers: true, Offload: newFakeOffload()} },
	}
	conversations := []struct {
		name, host string
		frontend   netip.AddrPort
		turns      []turn
	}{
		{"redirected and intercepted", "h2", vip, []turn{
			{name: "SYN", flags: syn},
			{name: "retransmitted SYN", flags: syn},
			{name: "SYN-ACK", isReply: true, via: "h2", flags: syn | ack, seq: 500, ack: 1},
			{name: "ACK", flags: ack, seq: 1, ack: 501},
			{name: "reply", isReply: true, via: "h2", flags: ack, seq: 501, ack: 1},
			{name: "FIN", flags: finAck, seq: 1, ack: 501},
		}},
		{"refused and redispatched", "h2", vip, []turn{
			{name: "SYN", flags: syn},
			{name: "refusal", isReply: true, via: "h2", flags: rstAck, ack: 1, window: refusalWindow, isDropped: true},
		}},
		{"served here", "self", vip, []turn{
			{name: "SYN", flags: syn},
			{name: "SYN-ACK", isReply: true, flags: syn | ack, seq: 500, ack: 1},
			{name: "ACK", flags: ack, seq: 1, ack: 501},
			{name: "reset", flags: rst, seq: 1},
		}},
		{"redirected here", "self", vip, []turn{
			{name: "SYN", via: "h2", flags: syn},
			{name: "SYN-ACK", isReply: true, flags: syn | ack, seq: 500, ack: 1},
			{name: "ACK", via: "h2", flags: ack, seq: 1, ack: 501},
		}},
		{"datagrams for a peer", "h2", dns, []turn{{name: "first"}, {name: "reply", isReply: true, via: "h2"}, {name: "second"}}},
		{"datagrams for this host", "self", dns, []turn{{name: "first"}, {name: "reply", isReply: true}, {name: "second"}}},
		{"datagrams of this host", "self", dns, []turn{{name: "first", isReply: true}, {name: "answer"}}},
	}
	for store, config := range stores {
		for _, c := range conversations {
			t.Run(store+"/"+c.name, func(t *testing.T) {
				b := newFixture(t, dpr.Config{Control: config()})
				b.choose(c.host)
				for _, tn := range c.turns {
					if n := b.allocationsOf(tn, c.frontend); n != 0 {
						t.Errorf("%s: %v allocations for each packet", tn.name, n)
					}
				}
			})
		}
	}
}

// allocationsOf takes the flows of several clients through a turn, each by itself, and returns the average allocations.
func (b *fixture) allocationsOf(tn turn, frontend netip.AddrPort) float64 {
	const runs = 20
	var pkts []dpr.Packet
	for port := range runs + 1 { // the first is not measured
		pkts = append(pkts, tn.packet(b, clientPort(port), frontend))
	}
	deferred := dpr.NewPackets(4, 2048)
	left := pkts
	allocations := testing.AllocsPerRun(runs, func() {
		b.Process(left[:1], b.now)
		b.TakeDeferred(deferred, b.now)
		left = left[1:]
	})
	for _, p := range pkts {
		require.Equal(b.t, tn.isDropped, p.Verdict == dpr.Drop, tn.name)
	}
	return allocations
}
