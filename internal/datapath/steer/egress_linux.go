package steer

import (
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables/expr"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// writeEgress marks the leaving packets that the engine needs.
// There is no rule for fragments: the kernel makes them later, and they inherit the mark.
func (r *ruleset) writeEgress(t *table) {
	// Every packet of the host passes this chain. So the rules for rare ones are in other chains, behind one test.
	t.AddRule("postrouting", nft.IsNot(nft.Meta(expr.MetaKeyMARK), 0, 0, 0, 0), nft.Jump("marked"))
	t.AddRule("marked", nft.MarkIs(Mark), nft.Accept)
	t.AddRule("marked", nft.MarkIs(markControl), nft.Accept) // to be dropped would mean success
	t.AddRule("postrouting", nft.LeavesBy("lo"), nft.Accept)
	t.AddRule("postrouting", nft.LeavesBy(r.tun), nft.Drop) // any user may bind a socket to the TUN
	r.writeResetMarks(t)
	t.AddRule("postrouting", knowsNoConnection, nft.Jump("own_resets"))
	if r.allPackets {
		r.writeAllEgress(t)
		return
	}
	r.writeMSSClamps(t)
	for _, s := range r.Services {
		if s.Proto == dpr.TCP {
			t.AddRule("postrouting", isTCP, fromPortOf(s), nft.Jump("server_segments"))
		} else {
			t.addRuleFor("postrouting", t.src, s.Addrs, isUDP, fromPortOf(s), nft.Jump("server_datagrams"))
		}
	}
	for _, name := range r.links.unfiltered { // a client would reset a reply that is not translated
		t.AddRule("postrouting", nft.LeavesBy(name), nft.In(t.tuple(), setFlows), alive, nft.Drop)
	}
	t.AddRule("postrouting", nft.In(t.tuple(), setFlows), alive, nft.GoTo("claimed_reply"))
	t.AddRule("postrouting", nft.Is(tcpFlags(header.SYN|header.FIN|header.RST), 0), nft.Accept) // Most packets end here.
	t.AddRule("postrouting", hasAnyFlag(header.FIN|header.RST), nft.GoTo("closing"))
	t.AddRule("postrouting", isSYNACK, nft.GoTo("accepting"))
	t.addErrorRules("postrouting", "own_errors")

	for _, s := range r.Services {
		// The engine needs some SYN-ACKs to see how connections end; see control.Sample.
		some := nft.RateLimit(int(time.Second/flow.SampleInterval), 1)
		if s.Proto == dpr.TCP {
			t.addRuleFor("closing", t.src, s.Addrs, isTCP, fromPortOf(s), nft.GoTo("own_closing"))
			t.addRuleFor("accepting", t.src, s.Addrs, isTCP, fromPortOf(s), some, fresh, nft.SetMark(markCopy))
		} else {
			// A drain moves the flows that seem unreplied. So the mark is set even if the set is full.
			isWanted := slices.Concat(fresh, nft.NotIn(t.tuple(), setAnswered))
			if !r.Treatments[s.Name].NeedsRouter { // Otherwise the engine gets the answers even while it is behind.
				isWanted = slices.Concat(isWanted, nft.NotIn(heartbeatKey, setFailOpen))
			}
			t.addRuleFor("postrouting", t.src, s.Addrs, isUDP, fromPortOf(s), isWanted,
				nft.SetMark(markCopy), t.tuple(), nft.UpdateSet(nft.DynsetAdd, setAnswered))
			// nft cannot look up the flow that an error quotes. The client of a translated one ignores the original.
			t.addRuleFor("own_errors", t.src, s.Addrs, t.quotesPortOf(s), fresh, nft.SetMark(markCopy))
		}
	}

	t.AddRule("own_closing", knowsNoConnection, nft.In(nft.IPHeader(t.src, t.addrLen), setHeld), nft.SetMark(markSteal), nft.Accept)
	if t.family == ipv6 {
		t.AddRule("own_closing", knowsNoConnection, nft.In(nft.Masked(nft.IPHeader(t.src, t.addrLen), mask64...), setHeld), nft.SetMark(markSteal), nft.Accept)
	}
	refusesSYN := slices.Concat(nft.Is(tcpFlags(header.RST|header.ACK), header.RST|header.ACK), nft.Is(nft.Transport(tcpSeqOffset, 4), 0, 0, 0, 0))
	t.AddRule("own_closing", refusesSYN, fresh, nft.SetMark(markSteal), nft.Accept) // the SYN may go to another host
	t.AddRule("own_closing", fresh, nft.SetMark(markCopy))
}

// writeMSSClamps lowers the MSS of servers at shared addresses. The engine does not see their SYN-ACKs.
func (r *ruleset) writeMSSClamps(t *table) {
	const optionMSS = 2
	for _, s := range r.Services {
		for _, a := range s.Addrs {
			if mtu, shared := r.Shared[a]; shared && s.Proto == dpr.TCP {
				mss := uint16(mtu - int(t.headerLen) - header.TCPLen)
				t.addRuleFor("postrouting", t.src, []netip.Addr{a}, isSYNACK, fromPortOf(s), nft.Match{
					&expr.Immediate{Register: nft.Register, Data: big.AppendUint16(nil, mss)},
					&expr.Exthdr{SourceRegister: nft.Register, Op: expr.ExthdrOpTcpopt, Type: optionMSS, Offset: 2, Len: 2}, // the kernel never raises an MSS
				})
			}
		}
	}
}
