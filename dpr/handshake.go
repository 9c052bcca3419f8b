package dpr

import (
	"time"

	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// A choice is provisional until the client has completed its handshake. Three things revise it.
//
// A host where no server listens sends its reset to the entry host, which gives the SYN to another host at once,
// like HAProxy's redispatch. A reset from a peer's firewall reaches the client, unless that peer admits nobody.
//
// A client that repeats its SYN may have got no reply. It must never get SYN-ACKs from two hosts, which breaks
// connections through NAT. So the same peer is tried first: the SYN goes there by tunnel, and the flow's replies are
// relayed by the entry host. Only if the peer stays silent does the SYN go elsewhere. Its reply to the first SYN may
// still be on its way to the client. So the client's ACK has the last word: if that is not for the next host's SYN-ACK,
// the flow goes back. A SYN also goes elsewhere if the peer replies, but the client goes on repeating the SYN.
//
// An earlier connection on the same ports may answer a SYN. The client resets that connection, and its NAT takes the
// reset for the end of the handshake. Only the client's next SYN makes the NAT track the ports again, and a connection
// whose SYN-ACK comes before that breaks. So no timer sends a saved SYN in between.
//
// A SYN on the ports of a connection that has ended follows that connection, since its end may have been forged. If
// its peer must get no new connections, the SYN waits until the peer has confirmed the end.
//
// A handshake is the state machine that does this. The function onFirstSYN begins one, and each column of this table is
// an event with a function: onRepeatedSYN, onSYNACK, onReset, onACK and onTimer. ACKs are events only for flows that
// are relayed; the handshake of any other flow stays in the stage sent until another SYN takes its slot.
//
//	stage         repeated SYN  SYN-ACK      reset        ACK       timer
//	sent          relayed (1)   replied (2)  refused (3)  free      -
//	relayed       -             replied      refused (3)  free (4)  after 50 ms: relayedAgain (7)
//	relayedAgain  -             replied      refused (3)  free (4)  after 100 ms: next host, or sent if there is none (7)
//	local         -             replied      refused (3)  free (4)  -
//	replied       refused (6)   -            refused (3)  free (5)  -
//	refused       -             -            refused (3)  free (4)  at once: next host
//	parked        -             -            -            -         after 750 ms, or onPeerResponse: free
//	free          as in sent    -            -            -         -
//
// The first host and each next one get the SYN from dispatchSYN, which leads to the stage sent. If the handshake is
// watched, it leads to relayed for a peer, and to local for this host. The event onReusedPorts leads to parked,
// and when that stage ends the SYN goes on, as a first one if the last connection is over.
//
//  1. If other clients have got through to the peer meanwhile, only the second repetition counts. The first repetition
//     that follows a reset from the client is excused, and leads to relayed only if the flow is relayed already.
//     The second goes to the next host at once.
//  2. Only if an earlier host was silent, so that the client's ACK has to be compared with this reply.
//  3. If the reset is marked and there is a next host. Otherwise the reset reaches the client, and the stage is free.
//  4. If a silent host may have replied after all, the ACK is dropped until the SYN-ACK comes, for a second at most.
//  5. An ACK of that SYN-ACK is counted as a rescue. Any other sends the flow back to the silent host, if there is one.
//  6. If the path is in doubt or ejected for its losses, or from the fourth repetition on; never after a silent host.
//  7. If an earlier connection has answered the client's last SYN, or that SYN was another one: sent.

// A stage says what a handshake waits for.
type stage uint8

const (
	stageFree         stage = iota
	stageSent               // nothing: all is well, as far as is known
	stageRelayed            // the reply to a relayed SYN
	stageRelayedAgain       // the same, since a packet between the hosts may have been lost
	stageLocal              // the reply of this host's stack, after a peer was silent
	stageReplied            // the client's ACK of that reply
	stageRefused            // its turn to go to the next host
	stageParked             // the peer's confirmation that the last connection on these ports is over
)

const (
	// relayRetryAfter and silentAfter are how long a peer has to reply to the first and the second relayed SYN.
	relayRetryAfter, silentAfter = 50 * time.Millisecond, 100 * time.Millisecond
	// maxWaitWhenHeldUp is how long a reply is waited for while this process may be too slow to read it.
	maxWaitWhenHeldUp = time.Second
	// parkTime is how long a peer has to confirm an end. It is less than a client waits to repeat its SYN.
	parkTime = 750 * time.Millisecond
	// A SYN that is repeated within replyTime of its SYN-ACK may have crossed that on its way.
	replyTime = 500 * time.Millisecond
	// maxRetransmits is the repetition of a SYN that chance no longer explains.
	maxRetransmits = 4
)

// A progress is what the entry host remembers about a handshake. It is only a hint: without it a client is rescued
// later, and no packet goes astray.
type progress struct {
	key   flowtable.Key
	isn   uint32
	stage stage // only enter changes it
	tried attempts
	next  PeerID // where a refused SYN goes

	retransmits     uint8
	wasExcused      bool          // one repetition has followed the client's reset, and was not counted
	completed       uint32        // the count of the current host's path when it got the SYN
	serverISN       uint32        // from the current host's SYN-ACK
	lostISN         uint32        // from the SYN-ACK of a host that it has left because its replies were lost; 0 if there is none
	silentHost      PeerID        // the host that it has left for its silence, if any
	silentCompleted uint32        // completed, for that host
	since           time.Duration // when it entered its stage
	due             time.Duration // when its timer expires; 0 for never
	wasDue          time.Duration // the last due time that has come
	firstAck        time.Duration // when an ACK first came before that SYN-ACK; 0 for never
	// isInconclusive says that the next host has got a SYN from the client, besides the saved one. Its reply then
	// proves nothing against the silent host, since no server may reply to the saved SYN.
	isInconclusive bool
	movesClient    bool   // see placement
	divertedFrom   PeerID // likewise, or the peer whose reply has not reached the client
}

// enter moves a handshake to a stage, and starts the timer of that stage.
func (s *handshake) enter(next stage, now time.Duration) {
	if s.stage != next {
		s.stage, s.since = next, now
	}
	switch next {
	case stageRelayed:
		s.due = now + relayRetryAfter
	case stageRelayedAgain:
		s.due = now + silentAfter
	case stageRefused:
		s.due = max(now, 1)
	case stageParked:
		s.due = now + parkTime
	default:
		s.due = 0
	}
}

// host returns the host that has the flow now.
func (s *handshake) host() PeerID { return s.tried.hosts[s.tried.n-1] }

// onFirstSYN decides about the first SYN of a connection.
func (d *decider) onFirstSYN(p *Packet, j *job) {
	at := d.placeFlow(p, j)
	if d.rejectOrDelay(p, j, at) {
		return
	}
	s := d.engine.handshakes.saveSYN(p, j, d.now)
	defer d.engine.handshakes.release(s)
	if s != nil {
		s.movesClient, s.divertedFrom = at.movesClient, at.divertedFrom
	} else if at.outcome == onTrial { // nothing would rescue it
		at = d.placeByPolicy(j)
		if d.rejectOrDelay(p, j, at) {
			return
		}
	}
	d.dispatchSYN(p, j, s, at.peer, at.isWatched)
}

// dispatchSYN binds a handshake, which may be nil, to a host and sends its SYN there. If the caller asks for that, or the
// host may become a persistent client's, the engine watches the handshake: a peer gets the SYN relayed at once.
func (d *decider) dispatchSYN(p *Packet, j *job, s *handshake, peer PeerID, isWatched bool) {
	if peer != 0 && !j.hdr.Fragment {
		stripSYNData(p, j.hdr, p.Bytes()[j.hdr.Len-j.hdr.PayloadLen:])
	}
	if s == nil {
		d.bindFlow(p, j, peer, false)
		return
	}
	moves := s.movesClient && d.proposeHost(j, peer)
	needsWatching := isWatched || moves || d.mayBeGuest(j, peer)
	canRelay := peer == 0 || !d.view.peer(peer).noRelay
	relays := needsWatching && canRelay
	peer = d.bindFlow(p, j, peer, relays)
	s.tried.add(peer)
	if peer != 0 {
		d.tallyOf(j, peer).sent.Add(1)
	} else if s.divertedFrom != 0 {
		d.tallyOf(j, s.divertedFrom).diverted.Add(1)
	}
	s.completed = d.view.completedHandshakes(j.key, peer)
	switch {
	case relays && peer != 0:
		s.enter(stageRelayed, d.now)
	case peer == 0 && (relays || s.silentHost != 0):
		s.enter(stageLocal, d.now)
		if entry := j.shard.Lookup(j.key, *j.hash); entry != nil && d.engine.hasInnerTuple(0) {
			d.watchLocalFlow(j, entry)
		}
	default:
		s.enter(stageSent, d.now)
	}
}

// reviseHandshake finds the event that a client's TCP packet of a known flow is, and reports whether that has consumed
// the packet.
func (d *decider) reviseHandshake(p *Packet, j *job, b *binding) (consumed bool) {
	to, h := d.view.peer(b.Peer), j.hdr
	if isWatched := b.State == flowstate.Embryonic && b.Relayed; !isWatched && (!isSYN(h) || to == nil) {
		return false
	}
	s := d.engine.handshakes.find(j.key, *j.hash)
	defer d.engine.handshakes.release(s)
	if isSYN(h) && s != nil && s.silentHost != 0 && s.stage != stageReplied {
		s.isInconclusive = true
	}
	switch {
	case h.Fragment:
	case !isSYN(h):
		return d.onACK(p, j, b, s)
	case to == nil:
	case b.State == flowstate.Embryonic && s != nil && s.stage == stageReplied:
		return d.onLostReply(p, j, s)
	case b.State == flowstate.Embryonic:
		return d.onRepeatedSYN(p, j, b, s)
	case b.State == flowstate.Closing && to.count[j.key.Service].Quiesced.Load() != 0:
		return d.onReusedPorts(p, j, b, s)
	}
	return false
}

// onRepeatedSYN relays a SYN that its client has repeated to the same peer, if it is time for that. It reports
// whether it has consumed the packet.
//
// A client that gets a reply from an earlier connection on its ports resets that connection, and repeats its SYN (RFC
// 9293, section 3.5.1). This repetition is no sign of loss. With BPF the engine may not see the reset, so both datapaths
// store the sequence number of a reset outside the window as the flow's ISN. They do that as soon as they relay the
// reply that will cause the reset, since a distant client's reset comes later than the timers. Only one repetition is
// excused, because the peer may ignore resets in TIME_WAIT (RFC 1337), and then another host has to serve the client. A
// handshake that loses its slot in the table starts over.
func (d *decider) onRepeatedSYN(p *Packet, j *job, b *binding, s *handshake) (consumed bool) {
	t, completed := &d.engine.handshakes, d.view.completedHandshakes(j.key, b.Peer)
	followsReset := s != nil && j.hdr.Seq == s.isn && b.ISN != s.isn
	if followsReset && !s.wasExcused {
		s.wasExcused = true
		if b.Relayed && s.stage == stageSent { // the reset has interrupted the watch
			s.enter(stageRelayed, d.now)
		}
		return false
	}
	if s != nil && s.stage != stageSent {
		return false
	}
	isAnother := j.hdr.Seq != b.ISN && !followsReset // a new attempt, or a forged one
	if s == nil || j.hdr.Seq != s.isn || s.host() != b.Peer {
		s = t.saveSYN(p, j, d.now)
		if s == nil {
			return false
		}
		defer t.release(s)
		s.tried.add(b.Peer)
		s.completed = completed
	}
	if isAnother {
		return false
	}
	s.retransmits = min(s.retransmits+1, maxRetransmits)
	if followsReset {
		stripSYNData(p, j.hdr, p.Bytes()[j.hdr.Len-j.hdr.PayloadLen:])
		if d.leaveSilentHost(p, j, s, b) {
			return true
		}
	}
	// If others have got through meanwhile, the loss is most likely this client's own.
	if shouldWait := completed != s.completed || d.view.peer(b.Peer).noRelay; shouldWait && s.retransmits < 2 {
		return false
	}
	d.setRelayed(j, b)
	s.enter(stageRelayed, d.now)
	return false
}

// onLostReply gives a SYN to another host if the client has repeated it although this host has relayed the reply. It
// reports whether it has consumed the packet. On a path that works, the loss is most likely the client's own, and a
// second SYN-ACK could break its connection. A SYN that has left a silent host stays: the client may yet take that host's
// SYN-ACK, and a handshake remembers only one host to go back to.
func (d *decider) onLostReply(p *Packet, j *job, s *handshake) (consumed bool) {
	if j.hdr.Seq != s.isn || d.now-s.since < replyTime || s.silentHost != 0 {
		return false
	}
	s.retransmits = min(s.retransmits+1, maxRetransmits)
	isBound := d.balancer.isPersistent() && !s.movesClient // then no guess may hurry it away from its session
	leavesEarly := !isBound && d.guessAbout(j, s.host()).DoubtsReplies()
	if s.retransmits < maxRetransmits && !leavesEarly {
		return false
	}
	if s.next, consumed = d.chooseForRedispatch(j, s.tried.all(), true); consumed {
		s.silentHost, s.divertedFrom, s.isInconclusive = s.host(), s.host(), true // it was not silent to this host
		s.lostISN = s.serverISN
		s.enter(stageRefused, d.now)
		p.Verdict = ToEngine
	}
	return consumed
}

// onACK ends a rescue when the client goes on, and reports whether it has consumed the packet.
func (d *decider) onACK(p *Packet, j *job, b *binding, s *handshake) (consumed bool) {
	h := j.hdr
	if h.TCPFlags&(header.SYN|header.RST|header.ACK) != header.ACK || s != nil && !isWithin(h.Seq, s.isn, endWindow) {
		return false
	}
	if s != nil && s.stage == stageLocal && b.entry == nil { // the SYN-ACK of an offloaded flow does not pass the engine
		var isn uint32
		var hasReplied bool
		j.await(func() { isn, hasReplied = d.engine.cfg.Offload.FindReply(&b.FlowRecord) })
		if hasReplied {
			s.onSYNACK(isn, d.now)
		}
	}
	switch {
	case s == nil:
	case s.stage == stageReplied && h.Ack == s.serverISN+1: // which nobody can guess
		d.countRescues(j, s)
		if s.movesClient {
			d.moveClient(j, s.host())
		}
	case s.retransmits == 0 || d.view.peer(s.silentHost) == nil: // no other SYN-ACK can have reached the client
	case s.stage == stageReplied && !isWithin(h.Ack, s.serverISN, endWindow):
		s.enter(stageFree, d.now)
		d.returnToSilentHost(p, j, s, b)
		return true
	case s.stage != stageReplied && s.awaitsReply(d.now):
		d.sender.drop(p, dropRedispatched) // the client acknowledges again when it gets that reply
		return true
	}
	if s != nil {
		s.enter(stageFree, d.now)
	}
	if b.Peer == 0 {
		d.unwatchLocalFlow(j, b)
	}
	return false
}

// awaitsReply reports whether a client's ACK has to wait, since the SYN-ACK that it must be compared with may be behind
// it in the queue. The wait is limited, because that SYN-ACK may also have missed the engine.
func (s *handshake) awaitsReply(now time.Duration) bool {
	if s.firstAck == 0 {
		s.firstAck = now
	}
	return now-s.firstAck < maxWaitWhenHeldUp
}

// inspectReply finds the event that a server's packet is, on its way through the entry host, and reports whether the
// packet is to go no further.
func (d *decider) inspectReply(key *flowtable.Key, h *header.Packet, mark resetMark) (consumed bool) {
	if h.TCPFlags&(header.SYN|header.RST) == 0 {
		return false
	}
	c, tuple := &d.asClient, d.view.outerTuple(key)
	c.key, c.hash = *key, d.engine.table.Hash(key)
	j := job{key: &c.key, hash: &c.hash, hdr: &c.hdr}
	*j.hdr = header.Packet{Proto: header.ProtoTCP, Src: tuple.Client.Addr().As16(), Dst: tuple.Frontend.Addr().As16(), SrcPort: key.ClientPort, DstPort: key.Port}
	j.service, _ = d.view.lookup(TCP, &j.hdr.Dst, key.Port)
	if j.service == nil {
		return false
	}
	entry := d.lockFlow(&j, 0)
	defer j.shard.Unlock()
	s := d.engine.handshakes.find(key, *j.hash)
	defer d.engine.handshakes.release(s)
	isReply := s != nil && s.stage != stageParked && h.TCPFlags&header.ACK != 0 && isWithin(h.Ack, s.isn, endWindow)
	switch {
	case isReply && h.TCPFlags&header.RST != 0:
		return d.onReset(&j, s, mark)
	case isReply && s.lostISN != 0 && h.Seq == s.lostISN: // that host has repeated its reply, which was already in the queue
		return true
	case isReply:
		s.onSYNACK(h.Seq, d.now)
	case mark == noListener:
		// Without a saved SYN, a host is chosen when the client repeats it, which takes a second. That is better than a
		// refusal that the entry host would not have given.
		if b := d.findBinding(&j, entry); d.view.peer(b.Peer) != nil {
			d.unbindFlow(&j, b)
			return true
		}
	}
	return false
}

// onSYNACK notes the sequence number that the client's ACK is to be compared with.
func (s *handshake) onSYNACK(isn uint32, now time.Duration) {
	switch {
	case s.stage == stageReplied && isn != s.serverISN: // as with SYN cookies; the client may have taken either
		s.serverISN, s.silentHost = isn, 0
	case s.stage == stageRelayed, s.stage == stageRelayedAgain, s.stage == stageLocal,
		s.stage == stageSent && s.silentHost != 0: // the last host was slow, and the client's ACK waits for this reply
		s.serverISN = isn
		s.enter(stageReplied, now)
	}
}

// onReset chooses the next host for a SYN that was refused, and reports whether there is one.
func (d *decider) onReset(j *job, s *handshake, mark resetMark) (goesOn bool) {
	d.tallyOf(j, s.host()).settled.Add(1)
	switch {
	case mark != unmarked && s.stage == stageRefused:
		return true
	case mark == noListener:
		s.next, goesOn = d.chooseForRedispatch(j, s.tried.all(), false)
	case mark == byFirewall && s.host() != 0 && !d.isBan(j.key, s.host()):
		if next, found := d.chooseForRedispatch(j, s.tried.all(), true); found && next == 0 {
			s.next, s.silentHost, s.silentCompleted, goesOn = 0, s.host(), s.completed, true
		}
	}
	if goesOn {
		s.enter(stageRefused, d.now)
	} else {
		s.enter(stageFree, d.now)
	}
	return goesOn
}

// onTimer goes on with a handshake that is due. p is its saved SYN, and keeps the verdict ToEngine if it is not to be
// sent.
func (d *decider) onTimer(p *Packet, j *job, entry *flowtable.Entry) {
	b, s := d.findBinding(j, entry), d.engine.handshakes.find(j.key, *j.hash)
	defer d.engine.handshakes.release(s)
	p.Verdict = ToEngine
	switch {
	case s != nil && s.stage == stageParked:
		s.enter(stageFree, d.now)
		d.unparkSYN(p, j, b)
	case s == nil || s.due != 0 || s.stage == stageSent || s.stage == stageReplied || s.stage == stageLocal: // a packet has come meanwhile
	case s.stage == stageRefused && (b.Peer == s.host() || b.State == flowstate.Closed):
		d.count[redispatched]++
		d.unbindFlow(j, b)
		d.dispatchSYN(p, j, s, d.peerOrLocal(s.next), s.silentHost != 0)
	case b.Peer != s.host() || b.State != flowstate.Embryonic:
		s.enter(stageFree, d.now)
	case b.ISN != s.isn: // the client's NAT no longer expects a reply to the saved SYN
		s.enter(stageSent, d.now)
	case b.SeenReply: // the SYN-ACK waits in the engine's queue
	case s.stage == stageRelayed, d.wasHeldUp(s):
		s.enter(stageRelayedAgain, d.now)
		d.sendByBinding(p, j, b)
	default:
		d.leaveSilentHost(p, j, s, b)
	}
}

// wasHeldUp reports whether this process was held up while it waited for a reply, which may then be in its queue.
func (d *decider) wasHeldUp(s *handshake) bool {
	return d.now-s.wasDue > silentAfter/4 && d.now-s.since < maxWaitWhenHeldUp
}

// leaveSilentHost gives a SYN to another host, and reports whether there is one. If not, the client's next repeated SYN
// tries the peer again.
func (d *decider) leaveSilentHost(p *Packet, j *job, s *handshake, b *binding) (hasLeft bool) {
	next, found := d.chooseForRedispatch(j, s.tried.all(), true)
	if !found {
		s.enter(stageSent, d.now)
		return false
	}
	if s.silentHost == 0 {
		s.silentHost, s.silentCompleted = s.host(), s.completed
	}
	d.count[redispatched]++
	d.unbindFlow(j, b)
	d.dispatchSYN(p, j, s, next, true)
	return true
}

// onReusedPorts holds a SYN, and queries the peer whether the last connection on its ports is over.
func (d *decider) onReusedPorts(p *Packet, j *job, b *binding, s *handshake) (consumed bool) {
	t, to := &d.engine.handshakes, d.view.peer(b.Peer)
	if s == nil || s.stage != stageParked {
		if !d.engine.canQuery(b.Peer) || !to.isResponsive(d.now) {
			return false
		}
		s = t.saveSYN(p, j, d.now)
		if s == nil {
			return false
		}
		defer t.release(s)
		s.tried.add(b.Peer)
		s.enter(stageParked, d.now)
		d.engine.enqueueQuery(to, d.now, FlowQuery{FlowKey: b.FlowKey, Generation: b.Generation})
		cadence.Signal(d.engine.queries.urgent)
	}
	p.Verdict = ToEngine
	return true
}

// onPeerResponse lets a SYN go on that has waited for the end of the last connection on its ports. Its shard is locked.
func (e *Engine) onPeerResponse(key *flowtable.Key, now time.Duration) {
	s := e.handshakes.find(key, e.table.Hash(key))
	defer e.handshakes.release(s)
	if s != nil && s.stage == stageParked {
		s.due = max(now, 1)
	}
}

// unparkSYN sends a SYN on that has waited: as a new connection if the last one is over, or else after that one.
func (d *decider) unparkSYN(p *Packet, j *job, b *binding) {
	if b.State == flowstate.Closed {
		d.unbindFlow(j, b)
		d.onFirstSYN(p, j)
		return
	}
	if b.entry != nil {
		d.tracker.trackRequest(j.shard, b.entry, j.hdr)
	}
	d.sendByBinding(p, j, b)
}
