package dpr

import (
	"net/netip"

	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// serveRedirected serves a packet that a peer has redirected. It is never redirected again, so no packet can
// loop.
func (d *decider) serveRedirected(p *Packet, j *job, entry *flowtable.Entry) {
	if d.engine.nat == nil { // the Offload records and translates it
		p.Verdict = ToStack
		d.sender.clampMSSFor(p, j.hdr, j.key.Addr)
		if isSYN(j.hdr) {
			j.service.count.redirectedIn.Add(1)
		}
		return
	}
	if from := d.view.peer(d.view.entryHost[j.key.Addr]); from != nil {
		from.activity.recordMode(p.Mode)
	}
	if entry != nil && entry.Peer() == 0 && !d.isNewConnection(entry, j.hdr) {
		d.updateReturnPath(p, j, entry)
		d.tracker.trackRequest(j.shard, entry, j.hdr)
		d.sender.sendByEntry(p, j, entry)
	} else if d.serveLocally(p, j, entry) && mayOpenFlow(j.hdr) {
		j.service.count.redirectedIn.Add(1)
	}
	if p.Verdict == ToStack && j.route.nat == untranslated {
		d.sender.clampMSSFor(p, j.hdr, j.key.Addr) // the reply may not pass here
	}
}

// updateReturnPath makes a flow's replies go back through the tunnel if its entry host asks for that. They stay there
// when it no longer asks: only a handshake can show that direct replies get through.
func (d *decider) updateReturnPath(p *Packet, j *job, entry *flowtable.Entry) {
	h, state := j.hdr, stateOf(entry)
	inHandshake := state == flowstate.Embryonic || isSYN(h) && (state == flowstate.Closing || state == flowstate.Closed)
	isAsked := p.Mode >= TunnelAndBack
	if isAsked == (entry.Flags()&flagRelayed != 0) || !isAsked && !inHandshake {
		return
	}
	d.setTwinFlag(entry, flagRelayed, isAsked)
	if d.engine.isClaimed(entry) {
		claim := d.engine.claimOf(entry)
		j.await(func() { d.engine.cfg.Steering.Update(claim) })
	}
}

// setTwinFlag sets or clears a flag of a flow that this host serves, in both tables.
func (d *decider) setTwinFlag(entry *flowtable.Entry, flag uint16, isSet bool) {
	if isSet == (entry.Flags()&flag != 0) {
		return
	}
	shard, twin := d.engine.nat.Find(d.engine.table.Twin(entry))
	defer shard.Unlock()
	for _, e := range [...]*flowtable.Entry{entry, twin} {
		e.ClearFlags(flag)
		if isSet {
			e.SetFlags(flag)
		}
	}
}

// serveLocally gives a packet to this host's server, and records its flow in place of the entry, if there is one. It
// reports whether the flow is served.
func (d *decider) serveLocally(p *Packet, j *job, former *flowtable.Entry) bool {
	h, e := j.hdr, d.engine
	own, offered := j.service.counterpart(d.view, j.key.Addr, h)
	if !offered {
		d.sender.passOrDrop(p)
		return false
	}
	f := newFlow{shard: j.shard, key: j.key, hash: *j.hash, start: initialEntry(h, 0)}
	f.inner, _ = d.view.innerKey(h.Proto, j.key.Client, own, h.SrcPort, h.DstPort)
	movesAddr := own != header.AddrWords(&h.Dst)
	socketIsOwn := !movesAddr
	if former != nil {
		// A client that uses its port again must meet the TIME_WAIT of its own last connection.
		was := *e.table.Twin(former)
		if former.Peer() == 0 && was.Frontend == f.inner.Frontend && was.Addr == f.inner.Addr {
			f.inner, socketIsOwn = was, true
		}
	}
	if movesAddr || f.inner.ClientPort != h.SrcPort {
		f.start.Flags |= flagTranslated
	}
	if p.Mode >= TunnelAndBack {
		f.start.Flags |= flagRelayed
	}
	wanted := f.inner
	switch {
	case h.Proto == header.ProtoTCP && mayHold(h) && d.shouldHold(p, j):
		d.count[heldPackets]++
		p.Verdict = Drop
		return false
	case h.TCPFlags&header.RST != 0, !mayOpenFlow(h) && !movesAddr:
		// The stack knows what to do with it. Other stray packets get an entry, or the stack's reset would not reach
		// the client.
	default:
		if former != nil {
			j.shard.Delete(former)
		}
		if entry := d.insertLocal(&f, socketIsOwn, mayOpenFlow(h)); entry != nil {
			if h.Proto == header.ProtoUDP {
				j.service.countBriefFlows(1, d.now)
				d.tracker.countDatagram(entry, udpRequests)
			} else if mayOpenFlow(h) {
				d.view.countOpen(entry)
			}
			d.sender.sendByEntry(p, j, entry)
			return true
		}
		d.count[tableFull]++
	}
	return d.sender.deliverUnrecorded(p, h, &wanted, movesAddr)
}

// deliverUnrecorded gives a packet of a flow without an entry to this host's stack, and reports whether it could.
// It cannot if the flow needs translation: to another address, or because another flow has its inner tuple.
func (s sender) deliverUnrecorded(p *Packet, h *header.Packet, inner *flowtable.Key, movesAddr bool) bool {
	if movesAddr || s.engine.isReserved(inner) {
		s.drop(p, dropNoNATEntry)
		return false
	}
	s.deliverLocal(p, h)
	return true
}

// insertLocal enters a flow that this host serves into both tables. opens says that this packet is its first.
func (d *decider) insertLocal(f *newFlow, socketIsOwn, opens bool) *flowtable.Entry {
	if !opens {
		f.start.Flags |= flagSeqJumped
	}
	if !d.reserveClientPort(f, socketIsOwn) {
		return nil
	}
	return d.insertFlow(f)
}

// mayHold reports whether a segment of an unknown flow can be dropped instead of being refused, since its
// sender repeats it. A reset never waits: a client needs it to end an earlier connection in TIME_WAIT on the
// same ports (RFC 9293, section 3.5.1).
func mayHold(h *header.Packet) bool { return !isSYN(h) && h.TCPFlags&header.RST == 0 }

// isRedirected reports whether a peer has redirected a packet here. addr is the index of its frontend.
func (v *view) isRedirected(p *Packet, addr uint16) bool { return p.Peer != 0 || v.foreign[addr] }

// counterpart returns the address at which this host serves a new flow. addr is the index of its frontend. counterpart
// fails if that is a peer's, which does not offer the service there.
func (s *service) counterpart(v *view, addr uint16, h *header.Packet) (own [2]uint64, offered bool) {
	if a, ok := s.counterparts[addr]; ok {
		return wordsOf(subnet.WithInterfaceID(a, netip.AddrFrom16(h.Dst))), true
	}
	return header.AddrWords(&h.Dst), !v.foreign[addr]
}
