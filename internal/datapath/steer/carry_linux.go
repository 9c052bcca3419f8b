package steer

import (
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// The kernel carries the segments in the middle of a TCP connection by itself, if their tuple was added and has a route. A
// route is an address, and a set that says what to do with it. Add and Delete take a tuple's route away.

const (
	setVia  = "carried_via"  // arriving tuples, which go to the neighbour with the address
	setTo   = "carried_to"   // arriving tuples, which get the address as their destination
	setFrom = "carried_from" // leaving tuples, which get the address as their source
	// setRoutes has the addresses. With IPv6 its key is only a part of the tuple; see setValues. Of two tuples with the
	// same key, the second gets no route.
	setRoutes = "routes"
	setBusy   = "carried_lately" // the tuples of setVia and setFrom that were carried within control.CarrierMemory
	setPassed = "carried_out"    // the tuples of setVia whose copies have got through the firewall within passedTimeout
)

const (
	// passedTimeout is how long segments are lost if a firewall begins to block them. TCP's second attempt comes later.
	passedTimeout = 250 * time.Millisecond
	// routeSweep is the time between two sweeps of the sets of routes. The default of a second would double what idle
	// connections cost.
	routeSweep = 15 * time.Second
)

// CarryVia sends the segments with a tuple to a neighbour, for as long as the firewall lets them out. Like the other
// methods for routes, it makes one system call, and does not wait.
func (d *Device) CarryVia(t Tuple, neighbour netip.Addr) { d.addRoute(t, carryVia, neighbour) }

// CarryTo gives the arriving segments with a tuple another destination. It does nothing if Write would deliver them on
// another interface than the one by which they arrive.
func (d *Device) CarryTo(t Tuple, own netip.Addr) {
	known := d.addrs.Load()
	if known != nil && known.lookUp(own.Unmap()).ingress.index == known.lookUp(t.Dst.Addr().Unmap()).ingress.index {
		d.addRoute(t, carryTo, own)
	}
}

// CarryFrom gives the leaving segments with a tuple another source.
func (d *Device) CarryFrom(t Tuple, source netip.Addr) { d.addRoute(t, carryFrom, source) }

// Recall takes a tuple's route away, if it has one.
func (d *Device) Recall(t Tuple) { d.sendOperation(t, recallRoute, 0, digest{}) }

// HasCarried reports whether a route of CarryVia or CarryFrom was used within control.CarrierMemory.
func (d *Device) HasCarried(t Tuple) bool { return !d.sendOperation(t, askCarried, 0, digest{}) }

func (d *Device) addRoute(t Tuple, operation byte, a netip.Addr) {
	var b digest
	copy(b[:], a.Unmap().AsSlice())
	d.sendOperation(t, operation, 0, b)
}

// routeKey loads a key of setRoutes. With IPv6 it has only the end of the client's address, which is at an offset. That
// changes the mark, since nft has no other name for a part of an address.
func (f *family) routeKey(client uint32) match {
	const first = unix.NFT_REG32_00
	word := func(to uint32, base expr.PayloadBase, offset, n uint32) expr.Any {
		return &expr.Payload{DestRegister: first + to, Base: base, Offset: offset, Len: n}
	}
	key := match{
		word(0, expr.PayloadBaseTransportHeader, srcPortOffset, 2),
		word(1, expr.PayloadBaseTransportHeader, dstPortOffset, 2),
	}
	if f == ipv4 {
		return append(key, word(2, expr.PayloadBaseNetworkHeader, f.src, 4), word(3, expr.PayloadBaseNetworkHeader, f.dst, 4))
	}
	toMark := append(ipHeader(client+f.addrLen-4, 4), &expr.Meta{Key: expr.MetaKeyMARK, Register: register, SourceRegister: true})
	return append(slices.Concat(toMark, key), &expr.Meta{Key: expr.MetaKeyMARK, Register: first + 2})
}

func (f *family) routeKeyType() nftables.SetDatatype {
	if f == ipv4 {
		return nftables.MustConcatSetType(nftables.TypeInetService, nftables.TypeInetService, f.addrType, f.addrType)
	}
	return nftables.MustConcatSetType(nftables.TypeInetService, nftables.TypeInetService, nftables.TypeMark)
}

// routeRegister has the address of a route.
const routeRegister = unix.NFT_REG_2

func (f *family) loadRoute(client uint32) match {
	lookup := &expr.Lookup{SourceRegister: register, SetName: setRoutes, DestRegister: routeRegister, IsDestRegSet: true}
	return append(f.routeKey(client), lookup)
}

// updateRoutes adds the address in a control packet, or deletes the route of any packet.
func (f *family) updateRoutes(operation, client uint32) match {
	value := &expr.Payload{DestRegister: routeRegister, Base: expr.PayloadBaseTransportHeader, Offset: controlDigest, Len: f.addrLen}
	if operation == dynsetDelete { // the kernel wants a value even then
		value.Base = expr.PayloadBaseNetworkHeader
		value.Offset = f.src
	}
	update := &expr.Dynset{Operation: operation, SetName: setRoutes, SrcRegKey: register, SrcRegData: routeRegister}
	return append(f.routeKey(client), value, update)
}

// storeRoute writes the address of a route to an offset of the IP header, and corrects the checksums.
func (f *family) storeRoute(offset uint32) match {
	store := &expr.Payload{
		OperationType:  expr.PayloadWrite,
		SourceRegister: routeRegister,
		Base:           expr.PayloadBaseNetworkHeader,
		Offset:         offset,
		Len:            f.addrLen,
		CsumFlags:      unix.NFT_PAYLOAD_L4CSUM_PSEUDOHDR,
	}
	if f == ipv4 {
		const checksumOffset = 10
		store.CsumType = expr.CsumTypeInet
		store.CsumOffset = checksumOffset
	}
	return match{store}
}

// sendVia sends a copy to the neighbour of its route. The copy passes the firewall before the original goes on.
func (f *family) sendVia() match {
	return slices.Concat(f.loadRoute(f.src), setMark(markCarried), match{&expr.Dup{RegAddr: routeRegister}})
}

// writeCarry adds the sets, and the chains claimed and claimed_reply, for the packets whose tuples were added. It must
// precede the other rules of the chains control and postrouting.
func (r *ruleset) writeCarry(t *table) {
	room := r.tupleRoom()
	rarely := uint32Attr(unix.NFTA_SET_GC_INTERVAL, uint32(routeSweep.Milliseconds()))
	for _, set := range []string{setVia, setTo, setFrom} {
		t.addSet(set, t.tupleType(), dynamicSet, room, rarely)
	}
	t.addSet(setRoutes, t.routeKeyType(), dynamicSet|unix.NFT_SET_MAP, room, // nft 1.0.6 cannot load a map with an interval.
		uint32Attr(unix.NFTA_SET_DATA_TYPE, t.addrType.GetNFTMagic()), uint32Attr(unix.NFTA_SET_DATA_LEN, t.addrLen))
	t.addSet(setBusy, t.tupleType(), dynamicSet, room, rarely, durationAttr(unix.NFTA_SET_TIMEOUT, control.CarrierMemory))
	t.addSet(setPassed, t.tupleType(), dynamicSet, room, durationAttr(unix.NFTA_SET_TIMEOUT, passedTimeout))
	for _, chain := range []string{"claimed", "claimed_reply", "midstream", "midstream_reply", "try_via", "carried_out", "carried_in", "recall"} {
		t.addChain(chain)
	}

	// This is the engine's test for a predicted segment. If no router runs, the kernel also carries FINs and resets.
	// No rule can compare two fields, so a header that ends beyond its segment passes. That changes no state, and the
	// receiver's TCP drops it.
	hasMinHeader := atLeast(transport(tcpDataOffset, 1), header.TCPLen/4<<4)
	isPredicted := slices.Concat(is(tcpFlags(header.SYN|header.FIN|header.RST|header.ACK), header.ACK), hasMinHeader)
	t.addRule("claimed", t.fragment(), capture)
	for _, suffix := range []string{"", "_reply"} {
		chain := "claimed" + suffix
		target := "midstream" + suffix
		t.addRule(chain, isPredicted, jump(target))
		t.addRule(chain, is(tcpFlags(header.SYN), 0), hasAnyFlag(header.FIN|header.RST), stale, jump(target))
	}
	t.addRule("claimed", setMark(0), capture)
	t.addRule("claimed_reply", setMark(markSteal), accept)

	hasHops := atLeast(ipHeader(uint32(t.hopLimit), 1), 2)
	noteBusy := slices.Concat(t.tuple(), updateSet(dynsetUpdate, setBusy))
	if !r.links.mayHaveFQ {
		t.addRule("midstream", in(t.tuple(), setPassed), hasHops, t.sendVia(), drop)
	}
	t.addOwnRule("midstream", r.ingressNames, r.peerAddrs(),
		in(t.tuple(), setTo), alive, t.loadRoute(t.src), t.storeRoute(t.dst), goTo("carried_in"))
	if !r.links.mayHaveFQ {
		t.addRule("midstream", in(t.tuple(), setVia), hasHops, alive, goTo("try_via"))
	}
	t.addRule("midstream_reply", in(t.tuple(), setFrom), noteBusy, t.loadRoute(t.dst), t.storeRoute(t.src), setMark(Mark), accept)
	t.addClientWorkRules("carried_in")
	t.addRule("carried_in", setMark(0), accept)
	t.writeViaTrial(noteBusy)
	r.writeRouteControl(t)
}

// writeViaTrial adds the rules that notice whether the copies of sendVia get out. A segment that a firewall stops goes to
// the engine, whose packets pass none, and so do the next ones.
func (t *table) writeViaTrial(noteBusy match) {
	t.addRule("try_via", t.sendVia(), in(t.tuple(), setPassed), noteBusy, drop)
	t.addRule("try_via", fresh, jump("recall"))

	// The firewall may answer with a reset, which would end the connection. It may have the mark of the copy.
	isNotFromEngine := isNot(meta(expr.MetaKeyMARK), native.AppendUint32(nil, Mark)...)
	t.addRule("postrouting", knowsNoConnection, isNotFromEngine, in(t.reverseTuple(), setVia), alive, drop)

	t.addRule("postrouting", markIs(markCarried), goTo("carried_out"))
	t.addRule("carried_out", leavesBy("lo"), drop) // A rule has changed the copy, which was then routed by its destination.
	isSegment := isNot(ipHeader(uint32(t.hopLimit), 1), 0)
	t.addRule("carried_out", t.tuple(), updateSet(dynsetAdd, setPassed), isSegment, setMark(Mark), accept)
	t.addRule("carried_out", drop) // a control packet, or there was no room
}

// writeRouteControl adds the rules for the control packets that add and delete routes.
func (r *ruleset) writeRouteControl(t *table) {
	// A control packet tries the way to a peer before any segment does, since a firewall might send the client an error.
	isOpen := slices.Concat(t.sendVia(), in(t.tuple(), setPassed), t.tuple(), updateSet(dynsetDelete, setPassed))
	for _, kind := range []struct {
		operation byte
		set       string
		client    uint32
		isOpen    match
	}{
		{carryVia, setVia, t.src, isOpen},
		{carryTo, setTo, t.src, nil},
		{carryFrom, setFrom, t.dst, nil},
	} {
		chain := "add_" + kind.set
		t.addChain(chain)
		t.addRule("control", operationIs(kind.operation), goTo(chain))
		t.addRule(chain, in(t.tuple(), kind.set), drop)
		t.addRule(chain, t.loadRoute(kind.client), t.storeRoute(t.src), drop) // The key is taken. nft wants the value to be used.
		t.addRule(chain, t.updateRoutes(dynsetAdd, kind.client), kind.isOpen, t.tuple(), updateSet(dynsetAdd, kind.set), drop)
		t.addRule(chain, t.updateRoutes(dynsetDelete, kind.client))
		t.addRule(chain, drop)
		t.addRule("recall", in(t.tuple(), kind.set), t.tuple(), updateSet(dynsetDelete, kind.set),
			t.tuple(), updateSet(dynsetDelete, setPassed), t.updateRoutes(dynsetDelete, kind.client))
	}
	// A drop is the cheaper answer, since an accepted packet wakes the router. So idle connections get it.
	t.addRule("control", operationIs(askCarried), notIn(t.tuple(), setBusy), drop)
	t.addRule("control", operationIs(askCarried), accept)
	t.addRule("control", operationIs(recallRoute), jump("recall"))
	t.addRule("control", operationIs(recallRoute), drop)
	t.addRule("control", isTCP, operationIn(addFlow, deleteFlow), jump("recall"))
	t.addRule("control", setMark(markControl))
}
