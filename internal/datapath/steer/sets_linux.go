package steer

import (
	"math"
	"time"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nft"
)

// The named sets. A router of another release finds them by name, so the names must not change; see layoutVersion.
const (
	setFresh    = "fresh"     // filled while the router runs
	setAlive    = "alive"     // filled while the router runs, or may soon be back
	setFailOpen = "fail_open" // filled while the router is overloaded
	setHeld     = "held"      // the addresses whose resets go to the engine
	setAnswered = "answered"  // the UDP flows of which the engine has seen a reply in the last second
	setBypassed = "bypassed"  // the flows that the kernel has lately served while it failed open
	setLeases   = "leases"    // the claimed UDP flows, until they expire; see Device.Renew
	setCanaries = "canaries"  // the source ports of the canaries that have lately arrived
	// The flows' values are in a map of their own, by a digest of the tuple: nft 1.0.6 aborts when it loads a
	// rule that adds a key of more than 16 bytes to a map. Also, a value is replaced by deleting and adding
	// it, while the flow must be known throughout.
	setFlows  = "flows"
	setValues = "values"
)

const (
	// FreshTimeout is how long a heartbeat keeps the set fresh filled. After that the kernel serves new flows itself.
	FreshTimeout = 750 * time.Millisecond
	// aliveTimeout is the same for the set alive.
	aliveTimeout = 30 * time.Second
)

// listServed has the UDP flows that this host has answered; see Device.Answered.
const listServed flowList = "served"

// canaryTimeout lets a canary count for the next heartbeat, too, since a busy kernel may deliver the canary late.
const canaryTimeout = 400 * time.Millisecond

// tuplesPerFlow is two for the directions, and as many again for deleted ones that the kernel has
// not swept yet, which it does once a second.
const tuplesPerFlow = 4

// dynamicSet has the flags of a set that rules change. Only sets with timeouts are swept, and deleted elements take room
// until then.
const dynamicSet = unix.NFT_SET_EVAL | unix.NFT_SET_TIMEOUT

// tupleType is the type of the keys that tuple loads.
func (f *family) tupleType() nftables.SetDatatype {
	return nftables.MustConcatSetType(f.addrType, f.addrType, nftables.TypeInetProto, nftables.TypeInetService, nftables.TypeInetService)
}

const (
	// signalSetSize is the size of a set whose only key is heartbeatKey. Expired elements take room until they are swept.
	signalSetSize = 64
	// minSetTimeout is the kernel's longest tick. A timeout of less than a tick would mean for ever.
	minSetTimeout = 10 * time.Millisecond
)

// tupleRoom is the size of a set that may have the tuples of all flows.
func (r *ruleset) tupleRoom() []byte {
	return nft.SizeAttr(min(r.maxFlows, math.MaxInt32/tuplesPerFlow) * tuplesPerFlow)
}

func (r *ruleset) writeSets(t *table) {
	key := t.tupleType()
	room := r.tupleRoom()
	t.AddSet(setFlows, key, dynamicSet, room)
	t.AddSet(setLeases, key, dynamicSet, room)
	t.AddSet(setBypassed, key, dynamicSet, nft.SizeAttr(maxNoted), nft.DurationAttr(unix.NFTA_SET_TIMEOUT, 30*time.Second))
	t.AddSet(setAnswered, key, dynamicSet, nft.SizeAttr(maxNoted), nft.DurationAttr(unix.NFTA_SET_TIMEOUT, time.Second))
	servedRoom := min(maxNoted, max(r.maxFlows/8, 1))
	t.addFlowList(listServed, t.reverseTuple(), servedRoom, r.udpTimeouts())
	t.addOutgoingSet()
	t.AddSet(setValues, nftables.TypeIP6Addr, dynamicSet|unix.NFT_SET_MAP, room,
		nft.Uint32Attr(unix.NFTA_SET_DATA_TYPE, nftables.TypeMark.GetNFTMagic()), nft.Uint32Attr(unix.NFTA_SET_DATA_LEN, 4))
	t.AddSet(setFresh, nftables.TypeEtherType, dynamicSet, nft.SizeAttr(signalSetSize), nft.DurationAttr(unix.NFTA_SET_TIMEOUT, FreshTimeout))
	t.AddSet(setFailOpen, nftables.TypeEtherType, dynamicSet, nft.SizeAttr(signalSetSize), nft.DurationAttr(unix.NFTA_SET_TIMEOUT, FreshTimeout))
	t.AddSet(setAlive, nftables.TypeEtherType, dynamicSet, nft.SizeAttr(signalSetSize), nft.DurationAttr(unix.NFTA_SET_TIMEOUT, aliveTimeout))
	// With a size, the kernel would make all buckets at once, and each heartbeat would walk them.
	t.AddSet(setCanaries, nftables.TypeInetService, dynamicSet, nft.DurationAttr(unix.NFTA_SET_TIMEOUT, canaryTimeout))

	var held [][]byte
	for a, until := range r.Holds {
		if left := time.Until(until); t.has(a) && left >= minSetTimeout {
			held = append(held, nft.Element(a.AsSlice(), nft.DurationAttr(unix.NFTA_SET_ELEM_TIMEOUT, left)))
		}
	}
	t.ReplaceSet(setHeld, t.addrType, unix.NFT_SET_TIMEOUT, held)
}
