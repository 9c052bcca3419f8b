package steer

import (
	"slices"
	"time"

	"github.com/google/nftables"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// These are the rules for Config.AllPackets. The engine then lists no flows, so while it stalls the rules must find out
// by themselves which packets the kernel may have.
//
// TCP needs no list, since only resets do harm. The entry host's kernel resets the segments of a redirected connection.
// The serving host's kernel sends its segments untranslated, and the client resets those. Both kinds wait for
// the engine, which knows whose they are. The rules for that must not ask whether the program stalls: a heartbeat may
// come or lapse between a segment and its reset, or between two rules.
//
// A UDP server would take a redirected flow for a new one. So the rules note which flows have arrived at this host's
// addresses, and which the engine has delivered. A flow that is in both lists is served here, and one that is in neither
// is new. One that has only arrived was redirected to a peer, and one that was only delivered comes from a peer.
//
// What the kernel begins during a stall must stay with it afterwards, so such flows are noted as bypassed.

const (
	listArrived   flowList = "udp_arrived"
	listDelivered flowList = "udp_delivered"
	listBypassed  flowList = "udp_bypassed"
)

// setAttached is filled if a copy has lately found the TUN, which goes when its program ends.
const setAttached = "attached"

const (
	// maxPause takes the place of aliveTimeout. After this time the peers give up a silent host.
	maxPause = 27 * time.Second
	// bypassTime is how long a connection that the kernel has accepted stays away from the engine. The engine may yet
	// find its first SYN in the TUN and redirect that, so this must be longer than dpr.Timeouts.Embryonic.
	bypassTime = 5 * time.Minute
)

// pause leaves a packet in the TUN's queue. If the program has ended, or has stalled for maxPause, the next rule applies.
var pause = slices.Concat(alive, jump("pause"))

// writeAllPackets adds the sets and chains that only these rules need. It must precede the other rules of the chains
// that it adds to.
func (r *ruleset) writeAllPackets(t *table) {
	t.addSet(setAttached, nftables.TypeEtherType, dynamicSet, sizeAttr(signalSetSize))
	for _, list := range []flowList{listArrived, listDelivered, listBypassed} {
		t.addFlowList(list, t.tuple(), min(maxNoted, r.maxFlows), r.UDPTimeouts)
	}
	for _, chain := range []string{"pause", "own_udp", "engines_udp"} {
		t.addChain(chain)
	}

	// The kernel sends a copy before it goes on with the original, so the set tells at once whether the TUN is there.
	t.addRule("pause", t.copyToEngine())
	t.addRule("pause", in(heartbeatKey, setAttached), drop)
	t.addRule("pause", setMark(0))
	t.addRule("copies", leavesBy(r.tun), heartbeatKey, keepInSet(setAttached, FreshTimeout))
}

// writeAllOwn adds the rules for packets to this host's addresses.
func (r *ruleset) writeAllOwn(t *table) {
	t.addRule("own_fragments", t.laterFragment(), tryCapture)
	for _, s := range r.Services {
		isForService := slices.Concat(protocol(byte(s.Proto)), toPortOf(s))
		if s.Proto == dpr.TCP {
			t.addOwnRule("own", r.interfaces, s.Addrs, isForService, goTo("own_tcp"))
			continue
		}
		t.addOwnRule("own", r.interfaces, s.Addrs, isForService, goTo("own_udp"))
		t.addRuleFor("own_fragments", t.dst, s.Addrs, isForService, goTo("engines_udp")) // it must go where the later ones do
	}
	t.addRule("own_fragments", tryCapture)

	flow := t.tuple()
	t.addRule("own_tcp", isSYN, stale, flow, keepInSet(setBypassed, bypassTime))
	t.addRule("own_tcp", isSYN, fresh, flow, updateSet(dynsetDelete, setBypassed))
	t.addRule("own_tcp", in(flow, setBypassed), accept)
	t.addRule("own_tcp", hasAnyFlag(header.RST), pause) // the engine will know whose it is
	t.addRule("own_tcp", tryCapture)

	t.addRule("own_udp", listBypassed.lacks(flow), goTo("engines_udp"))
	t.addRule("own_udp", listBypassed.note())
	t.addRule("own_udp", accept)
	t.addRule("engines_udp", fresh, listArrived.note())
	// The sessions that send before the first heartbeat are left to the engine, so that it can move them.
	t.addRule("engines_udp", stale, alive, listArrived.lacks(flow), listBypassed.note())
	for _, arrived := range listArrived.sets() {
		t.addRule("engines_udp", stale, in(flow, arrived), listDelivered.lacks(flow), pause)
	}
	t.addRule("engines_udp", tryCapture)
}

// writeAllEgress adds the rules for the packets of this host's servers.
func (r *ruleset) writeAllEgress(t *table) {
	flow := t.reverseTuple()
	neverArrived := slices.Concat(listArrived.lacks(flow), listBypassed.lacks(flow))

	t.addErrorRules("postrouting", "own_errors")
	t.addRule("postrouting", knowsNoConnection, in(flow, setBypassed), accept) // the engine may think that a peer serves it
	for _, s := range r.Services {
		isFromService := slices.Concat(protocol(byte(s.Proto)), fromPortOf(s))
		t.addRuleFor("postrouting", t.src, s.Addrs, isFromService, fresh, setMark(markSteal), accept)
		if s.Proto == dpr.TCP {
			t.addRuleFor("postrouting", t.src, s.Addrs, isFromService, knowsNoConnection, pause)
		} else {
			// A drop would be an error to the server's socket.
			for _, delivered := range listDelivered.sets() {
				isTranslated := slices.Concat(in(flow, delivered), neverArrived)
				t.addRuleFor("postrouting", t.src, s.Addrs, isFromService, alive, isTranslated, setMark(markSteal))
			}
		}
		t.addRuleFor("own_errors", t.src, s.Addrs, t.quotesPortOf(s), fresh, setMark(markSteal))
	}
}
