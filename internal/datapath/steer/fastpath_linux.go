package steer

import (
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file is the nftables fast path. Its rules forward and translate the segments in the middle of a TCP connection,
// so that these need not pass the engine. The rules only cache a decision of the engine: they keep no TCP state, and
// choose no host.
//
// Example: a client has dialled h1, and h2 on the same link serves it. After a few segments, both engines add entries:
//
//	host  tuple      set           address  what the rules do with a segment
//	h1    client→h1  carried_via   h2       send a copy to the next hop h2, and drop the original
//	h2    client→h1  carried_to    h2       rewrite the destination to h2, so that h2's server gets it
//	h2    h2→client  carried_from  h1       rewrite the source of the server's reply to h1
//
// The client's FIN goes to the engines again, which then remove these entries.
//
// So an entry is a tuple in one of three sets, which says what to do, and an address in the map "routes". The names of
// nftables' sets and chains keep older words: a "route" is an entry, and a "carried" segment takes the fast path.
// Except with Config.AllPackets, an entry works only for a tuple that Add has added. Each further Add or Delete of that
// tuple removes the entry.
//
// h1's copy passes the output chain of h1's firewall, which the engine's own packets skip. If the firewall stops the
// copy, later segments go to the engine again, and a reset by which the firewall rejects the copy is dropped.

const (
	setVia  = "carried_via"  // arriving segments that are forwarded, with the entry's address as the next hop
	setTo   = "carried_to"   // arriving segments whose destination is rewritten to the entry's address
	setFrom = "carried_from" // leaving segments whose source is rewritten to the entry's address
	// setRoutes maps a tuple to the address of its fast path entry. With IPv6 the key is only a part of the tuple,
	// since nft 1.0.6 cannot load a rule that adds a key of more than 16 bytes to a map. If two tuples have the same
	// key, the second gets no entry, and its segments go on passing the engine.
	setRoutes = "routes"
	setBusy   = "carried_lately" // the tuples of setVia and setFrom that had a segment within control.CarrierMemory
	setPassed = "carried_out"    // the tuples of setVia of which a copy has passed the firewall within passedTimeout
)

const (
	// passedTimeout is how long the rules trust that a connection's forwarded segments pass this host's firewall, after
	// one has. If the firewall begins to block them, segments are lost for that long. That is over before TCP's second
	// retransmission, which then passes the engine.
	passedTimeout = 250 * time.Millisecond
	// fastPathSweep is how often the kernel's garbage collector walks the sets of the fast path. With the default of a
	// second, idle connections would cost twice as much processor time.
	fastPathSweep = 15 * time.Second
)

// AddFastPathVia makes nftables forward the arriving segments with a tuple to a neighbour, for as long as this host's
// firewall lets them out. Like the other methods of the fast path, it makes one system call, and does not wait.
func (c *controlSender) AddFastPathVia(t Tuple, neighbour netip.Addr) {
	c.addFastPathEntry(t, addEntryVia, neighbour)
}

// AddFastPathTo makes nftables rewrite the destination of the arriving segments with a tuple to own, an address of this
// host. A rule cannot move a segment to another interface, as Write can. So AddFastPathTo does nothing if the packets
// for own belong on another interface than the packets for the tuple's destination.
func (d *Device) AddFastPathTo(t Tuple, own netip.Addr) {
	known := d.addrs.Load()
	if known != nil && known.lookUp(own.Unmap()).ingress.index == known.lookUp(t.Dst.Addr().Unmap()).ingress.index {
		d.addFastPathEntry(t, addEntryTo, own)
	}
}

// AddFastPathFrom makes nftables rewrite the source of the leaving segments with a tuple.
func (c *controlSender) AddFastPathFrom(t Tuple, source netip.Addr) {
	c.addFastPathEntry(t, addEntryFrom, source)
}

// Recall removes a tuple's fast path entry, if it has one, so that its segments go to the engine again.
func (c *controlSender) Recall(t Tuple) { c.sendOperation(t, removeEntry, 0, digest{}) }

// HasUsedFastPath reports whether a segment with a tuple has taken the fast path within control.CarrierMemory (15 s).
// That is recorded for the entries of AddFastPathVia and AddFastPathFrom, but not for those of AddFastPathTo.
func (c *controlSender) HasUsedFastPath(t Tuple) bool {
	return !c.sendOperation(t, queryEntry, 0, digest{})
}

func (c *controlSender) addFastPathEntry(t Tuple, operation byte, a netip.Addr) {
	var b digest
	copy(b[:], a.Unmap().AsSlice())
	c.sendOperation(t, operation, 0, b)
}

// fastPathKey loads a packet's key in setRoutes. client is the offset of the client's address in the IP header. With
// IPv4, the key has both ports and both addresses. With IPv6, it has both ports and the last four bytes of the client's
// address. Those bytes pass through the packet's mark, which is thereby overwritten, since nft has no other way to name
// a part of an address in a key.
func (f *family) fastPathKey(client uint32) nft.Match {
	const first = unix.NFT_REG32_00
	word := func(to uint32, base expr.PayloadBase, offset, n uint32) expr.Any {
		return &expr.Payload{DestRegister: first + to, Base: base, Offset: offset, Len: n}
	}
	key := nft.Match{
		word(0, expr.PayloadBaseTransportHeader, srcPortOffset, 2),
		word(1, expr.PayloadBaseTransportHeader, dstPortOffset, 2),
	}
	if f == ipv4 {
		return append(key, word(2, expr.PayloadBaseNetworkHeader, f.src, 4), word(3, expr.PayloadBaseNetworkHeader, f.dst, 4))
	}
	toMark := append(nft.IPHeader(client+f.addrLen-4, 4), &expr.Meta{Key: expr.MetaKeyMARK, Register: nft.Register, SourceRegister: true})
	return append(slices.Concat(toMark, key), &expr.Meta{Key: expr.MetaKeyMARK, Register: first + 2})
}

func (f *family) fastPathKeyType() nftables.SetDatatype {
	if f == ipv4 {
		return nftables.MustConcatSetType(nftables.TypeInetService, nftables.TypeInetService, f.addrType, f.addrType)
	}
	return nftables.MustConcatSetType(nftables.TypeInetService, nftables.TypeInetService, nftables.TypeMark)
}

// fastPathRegister is the nftables register into which rules load the address of a fast path entry.
const fastPathRegister = unix.NFT_REG_2

func (f *family) loadFastPathAddr(client uint32) nft.Match {
	lookup := &expr.Lookup{SourceRegister: nft.Register, SetName: setRoutes, DestRegister: fastPathRegister, IsDestRegSet: true}
	return append(f.fastPathKey(client), lookup)
}

// updateFastPathAddr changes a packet's element of setRoutes. DynsetAdd is for a control packet, and stores the address
// that this packet contains. DynsetDelete works for any packet. client is the offset of the client's address in the IP
// header.
func (f *family) updateFastPathAddr(operation, client uint32) nft.Match {
	value := &expr.Payload{DestRegister: fastPathRegister, Base: expr.PayloadBaseTransportHeader, Offset: controlDigest, Len: f.addrLen}
	if operation == nft.DynsetDelete { // The kernel demands a value even for a deletion, so any bytes are loaded.
		value.Base = expr.PayloadBaseNetworkHeader
		value.Offset = f.src
	}
	update := &expr.Dynset{Operation: operation, SetName: setRoutes, SrcRegKey: nft.Register, SrcRegData: fastPathRegister}
	return append(f.fastPathKey(client), value, update)
}

// storeFastPathAddr writes the address in fastPathRegister to an offset of the IP header, as the source or the
// destination, and corrects the checksums.
//
// A network card may have summed all bytes of an arriving packet (CHECKSUM_COMPLETE). The kernel assumes that a
// checksum in the IP header makes up for the new address, so that this sum stays valid, and logs "hw csum failure" if
// it does not. IPv6 has no header checksum, so the rule names the flow label as one, and the kernel adjusts the label
// instead. That is harmless, since nothing needs the label once a packet has arrived. A leaving packet keeps its label.
//
// Limit: recent kernels, such as 7.3 and patched builds of 6.18, do not adjust the label. With such a card, as mlx5 or
// Google's gve, they log that message once in each boot, and sum the packets in software. No client fails. Further
// writes to the TCP header could correct the sum there, but nft could not load such rules from a saved ruleset.
func (f *family) storeFastPathAddr(offset uint32) nft.Match {
	store := &expr.Payload{
		OperationType:  expr.PayloadWrite,
		SourceRegister: fastPathRegister,
		Base:           expr.PayloadBaseNetworkHeader,
		Offset:         offset,
		Len:            f.addrLen,
		CsumFlags:      unix.NFT_PAYLOAD_L4CSUM_PSEUDOHDR,
	}
	const checksumOffset, flowLabelOffset = 10, 2 // the second is that of the label's lower 16 bits
	switch {
	case f == ipv4:
		store.CsumType = expr.CsumTypeInet
		store.CsumOffset = checksumOffset
	case offset == f.dst:
		store.CsumType = expr.CsumTypeInet
		store.CsumOffset = flowLabelOffset
	}
	return nft.Match{store}
}

// forbidsRewriting reports whether the kernel refuses rules that change addresses, as recent ones do in a user
// namespace.
func (d *Device) forbidsRewriting() bool {
	address := &expr.Immediate{Register: fastPathRegister, Data: make([]byte, ipv4.addrLen)}
	return errors.Is(d.dryRunRule(nft.Match{address}, ipv4.storeFastPathAddr(ipv4.src)), unix.EPERM)
}

// sendVia sends a copy of the packet to the next hop in its fast path entry. The kernel takes the copy through the
// hooks output and postrouting before it goes on with the original. So the rest of the same rule can test whether the
// copy has passed the firewall.
func (f *family) sendVia() nft.Match {
	return slices.Concat(f.loadFastPathAddr(f.src), nft.SetMark(markFastPath), nft.Match{&expr.Dup{RegAddr: fastPathRegister}})
}

// isPredicted matches a segment in the middle of a connection, as the engine's header prediction does: it has ACK, but
// neither SYN, FIN nor RST, and a header of at least 20 bytes. Unlike the engine, it also matches if the header's
// length exceeds the segment's, since no rule can compare two fields. Such a segment changes no state here, and the
// receiver's TCP drops it.
var isPredicted = slices.Concat(
	nft.Is(tcpFlags(header.SYN|header.FIN|header.RST|header.ACK), header.ACK),
	nft.AtLeast(nft.Transport(tcpDataOffset, 1), header.TCPLen/4<<4))

// writeFastPath adds the sets and chains of the fast path. The chains claimed and claimed_reply get the arriving and
// the leaving packets of the flows that the engine has claimed, and give them to the fast path or else to the engine.
// Call it before anything else adds rules to the chains control and postrouting.
func (r *ruleset) writeFastPath(t *table) {
	room := r.tupleRoom()
	rarely := nft.Uint32Attr(unix.NFTA_SET_GC_INTERVAL, uint32(fastPathSweep.Milliseconds()))
	for _, set := range []string{setVia, setTo, setFrom} {
		t.AddSet(set, t.tupleType(), dynamicSet, room, rarely)
	}
	// The kernel collects this map's garbage at the default interval, since nft 1.0.6 cannot load a saved map that has
	// a gc-interval.
	t.AddSet(setRoutes, t.fastPathKeyType(), dynamicSet|unix.NFT_SET_MAP, room,
		nft.Uint32Attr(unix.NFTA_SET_DATA_TYPE, t.addrType.GetNFTMagic()), nft.Uint32Attr(unix.NFTA_SET_DATA_LEN, t.addrLen))
	t.AddSet(setBusy, t.tupleType(), dynamicSet, room, rarely, nft.DurationAttr(unix.NFTA_SET_TIMEOUT, control.CarrierMemory))
	t.AddSet(setPassed, t.tupleType(), dynamicSet, room, nft.DurationAttr(unix.NFTA_SET_TIMEOUT, passedTimeout))
	if r.allPackets && r.isFirst { // A bare engine adopts no flows, so it would never remove the entries of a killed program.
		for _, set := range []string{setVia, setTo, setFrom, setRoutes} {
			t.FlushSet(set)
		}
	}
	for _, chain := range []string{"claimed", "claimed_reply", "midstream", "midstream_reply", "try_via", "carried_out", "carried_in", "recall"} {
		t.AddChain(chain)
	}

	// Fragments always go to the engine. FINs and resets do, too, but take the fast path while no router runs.
	t.AddRule("claimed", t.fragment(), capture)
	for _, suffix := range []string{"", "_reply"} {
		chain := "claimed" + suffix
		target := "midstream" + suffix
		t.AddRule(chain, isPredicted, nft.Jump(target))
		t.AddRule(chain, nft.Is(tcpFlags(header.SYN), 0), hasAnyFlag(header.FIN|header.RST), stale, nft.Jump(target))
	}
	t.AddRule("claimed", nft.SetMark(0), capture)
	t.AddRule("claimed_reply", nft.SetMark(markSteal), nft.Accept)

	hasHops := nft.AtLeast(nft.IPHeader(uint32(t.hopLimit), 1), 2)
	noteBusy := slices.Concat(t.tuple(), nft.UpdateSet(nft.DynsetUpdate, setBusy))
	forwardsToPeers := !r.links.losesCopies() && !r.allPackets
	if forwardsToPeers {
		t.AddRule("midstream", nft.In(t.tuple(), setPassed), hasHops, t.sendVia(), nft.Drop)
	}
	if !r.cannotRewrite {
		dialled := r.peerAddrs()
		if r.allPackets {
			dialled = append(dialled, r.ownAddrs()...)
		}
		t.addOwnRule("midstream", r.ingressNames, dialled,
			nft.In(t.tuple(), setTo), alive, t.loadFastPathAddr(t.src), t.storeFastPathAddr(t.dst), nft.GoTo("carried_in"))
		t.AddRule("midstream_reply", nft.In(t.tuple(), setFrom), noteBusy, t.loadFastPathAddr(t.dst), t.storeFastPathAddr(t.src), nft.SetMark(Mark), nft.Accept)
	}
	if forwardsToPeers {
		t.AddRule("midstream", nft.In(t.tuple(), setVia), hasHops, alive, nft.GoTo("try_via"))
	}
	r.addClientWorkRules(t, "carried_in")
	t.AddRule("carried_in", nft.SetMark(0), nft.Accept)
	r.writeViaTrial(t, noteBusy)
	r.writeFastPathControl(t)
}

// writeViaTrial adds the rules that test whether a forwarded segment passes this host's firewall. The chain try_via
// sends a copy to the peer. If the copy gets to the end of postrouting, the chain carried_out adds its tuple to
// setPassed, and try_via then drops the original. Otherwise the original goes to the engine, whose packets pass no
// firewall. If a router runs, the fast path entry is removed, too, so that the later segments go straight to the
// engine.
func (r *ruleset) writeViaTrial(t *table, noteBusy nft.Match) {
	t.AddRule("try_via", t.sendVia(), nft.In(t.tuple(), setPassed), noteBusy, nft.Drop)
	t.AddRule("try_via", fresh, nft.Jump("recall"))

	// A firewall that rejects the copy sends the client a reset, which would end the connection, so this rule drops it.
	// The reset may have inherited the copy's mark, so only the engine's own mark exempts a reset.
	isNotFromEngine := nft.IsNot(nft.Meta(expr.MetaKeyMARK), native.AppendUint32(nil, Mark)...)
	t.AddRule("postrouting", knowsNoConnection, isNotFromEngine, nft.In(t.reverseTuple(), setVia), alive, nft.Drop)

	t.AddRule("marked", nft.MarkIs(markFastPath), nft.GoTo("carried_out"))
	// A firewall's rule has changed the copy, so the kernel has routed it again, by its destination, which is this
	// host.
	t.AddRule("carried_out", nft.LeavesBy("lo"), nft.Drop)
	isSegment := nft.IsNot(nft.IPHeader(uint32(t.hopLimit), 1), 0)
	passes := slices.Concat(t.tuple(), nft.UpdateSet(nft.DynsetAdd, setPassed), isSegment)
	for _, name := range r.links.fqInterfaces {
		// The copy keeps its mark, by which the interface's egress chain finds it; see fq_linux.go.
		t.AddRule("carried_out", nft.LeavesBy(name), passes, nft.Accept)
	}
	if len(r.links.fqInterfaces) == 0 {
		t.AddRule("carried_out", passes, nft.SetMark(Mark), nft.Accept)
	}
	// Any other copy is dropped. It is that of a control packet, or setPassed is full, or it leaves by an interface on
	// which the qdisc fq might drop it unnoticed.
	t.AddRule("carried_out", nft.Drop)
}

// writeFastPathControl adds the rules for the control packets that add, remove and query fast path entries.
func (r *ruleset) writeFastPathControl(t *table) {
	// Before an entry is added to setVia, a copy of the control packet tests whether the firewall lets packets out to
	// the peer. A real segment must not be the first to try, since a firewall that rejects it might send the client an
	// error.
	isOpen := slices.Concat(t.sendVia(), nft.In(t.tuple(), setPassed), t.tuple(), nft.UpdateSet(nft.DynsetDelete, setPassed))
	for _, kind := range []struct {
		operation byte
		set       string
		client    uint32
		isOpen    nft.Match
	}{
		{addEntryVia, setVia, t.src, isOpen},
		{addEntryTo, setTo, t.src, nil},
		{addEntryFrom, setFrom, t.dst, nil},
	} {
		chain := "add_" + kind.set
		t.AddChain(chain)
		t.AddRule("control", operationIs(kind.operation), nft.GoTo(chain))
		if r.cannotRewrite {
			t.AddRule(chain, nft.Drop)
			continue
		}
		t.AddRule(chain, nft.In(t.tuple(), kind.set), nft.Drop)
		// Another tuple has the same key in setRoutes, so this one gets no entry. storeFastPathAddr is only there
		// because nft demands that the result of a lookup be used.
		t.AddRule(chain, t.loadFastPathAddr(kind.client), t.storeFastPathAddr(t.src), nft.Drop)
		t.AddRule(chain, t.updateFastPathAddr(nft.DynsetAdd, kind.client), kind.isOpen, t.tuple(), nft.UpdateSet(nft.DynsetAdd, kind.set), nft.Drop)
		t.AddRule(chain, t.updateFastPathAddr(nft.DynsetDelete, kind.client))
		t.AddRule(chain, nft.Drop)
		t.AddRule("recall", nft.In(t.tuple(), kind.set), t.tuple(), nft.UpdateSet(nft.DynsetDelete, kind.set),
			t.tuple(), nft.UpdateSet(nft.DynsetDelete, setPassed), t.updateFastPathAddr(nft.DynsetDelete, kind.client))
	}
	// HasUsedFastPath learns its result from whether its control packet is dropped or accepted. An accepted packet
	// reaches the TUN and wakes the router. So the drop, which is cheaper, is the result for idle connections.
	t.AddRule("control", operationIs(queryEntry), nft.NotIn(t.tuple(), setBusy), nft.Drop)
	t.AddRule("control", operationIs(queryEntry), nft.Accept)
	t.AddRule("control", operationIs(removeEntry), nft.Jump("recall"))
	t.AddRule("control", operationIs(removeEntry), nft.Drop)
	t.AddRule("control", isTCP, operationIn(addFlow, deleteFlow), nft.Jump("recall"))
	t.AddRule("control", nft.SetMark(markControl))
}
