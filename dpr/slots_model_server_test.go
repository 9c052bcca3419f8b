package dpr_test

import (
	"maps"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/flow/expiry"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// This file has the servers of the model of connection slots, with their kernels' TCP.

// synACKPauses has the milliseconds between the SYN-ACKs of Linux, and until it forgets the handshake.
var synACKPauses = []int{1000, 2000, 4000, 8000, 16000, 32000}

type socketState int

const (
	socketHalfOpen socketState = iota
	socketOpen                 // the server counts the connection, even if its client has closed it
	socketClosing              // the server has closed it
	socketTimeWait
	socketGone
)

type slotSocket struct {
	*slotServer
	key       dpr.FlowKey
	client    *slotClient
	state     socketState
	isn, next uint32 // its own first number, and the client's next
	hasFIN    bool   // of the client
	isFINSeen bool   // by the client

	since time.Duration
	// claimedAt is when the first SYN came, or the latest ACK that the server has not got.
	claimedAt time.Duration
	// isUnchecked says that the limit does not cover the socket. Either the router has stopped during the handshake, or the
	// client's reset has freed the slot, but has overtaken data, so that the socket waits for another.
	isUnchecked bool
	isSYNUnseen bool // by the present router
	// inheritsSlot says that the socket has the ports, and so the slot, of a connection whose reset the router could not check.
	inheritsSlot bool
}

// A slotServer implements userspace.Sockets and expiry.Finder.
type slotServer struct {
	host    *slotHost
	sockets map[dpr.FlowKey]*slotSocket
	// handshakes are the sockets that were neither opened nor reset. A restart of the server ends them without a packet.
	handshakes []*slotSocket
	open       []*slotSocket
	downUntil  time.Duration
}

func newSlotServer(h *slotHost) *slotServer {
	return &slotServer{host: h, sockets: map[dpr.FlowKey]*slotSocket{}}
}

func (sv *slotServer) receive(s slotSegment) {
	key := dpr.FlowKey{Client: s.from, Frontend: s.to}
	k := sv.sockets[key]
	if k != nil && k.state == socketTimeWait && s.flags == syn && int32(s.seq-k.next) > 0 {
		k.enter(socketGone)
		k = nil
	}
	switch {
	case k != nil:
		k.receive(s)
	case s.has(rst):
	case s.flags == syn && sv.host.now >= sv.downUntil:
		sv.accept(key, s)
	default:
		sv.host.leave(s.reset())
	}
}

func (sv *slotServer) accept(key dpr.FlowKey, s slotSegment) {
	h := sv.host
	k := &slotSocket{slotServer: sv, key: key, client: h.byISN[s.seq], isn: h.newISN(), next: s.seq + 1, since: h.now, claimedAt: h.now, isUnchecked: h.router == nil}
	sv.sockets[key] = k
	for _, earlier := range sv.handshakes {
		if earlier.client == k.client { // The router takes the SYN for a retransmission.
			k.isUnchecked = k.isUnchecked || earlier.isUnchecked
		} else if earlier.key == key && earlier.since < h.routerSince && earlier.mayHoldSlot() {
			k.inheritsSlot = true
		}
	}
	sv.handshakes = append(slices.DeleteFunc(sv.handshakes, func(other *slotSocket) bool { return other.client == k.client }), k)
	h.noteAdmission(k.client)
	k.sendSYNACK()
	h.repeat(synACKPauses, k.sendSYNACK, func() {
		if k.state == socketHalfOpen {
			k.enter(socketGone)
		}
	})
}

// noteChallenged records a SYN that an earlier socket on its ports answers with an ACK. It is a handshake without a socket.
func (sv *slotServer) noteChallenged(c *slotClient) {
	sv.handshakes = append(sv.handshakes, &slotSocket{slotServer: sv, client: c, state: socketGone, claimedAt: sv.host.now})
	sv.host.noteAdmission(c)
}

// noteACK looks at a segment that has reached the host, and that the engine may drop.
func (sv *slotServer) noteACK(s slotSegment) {
	for _, k := range sv.handshakes {
		if s.has(ack) && s.ack == k.isn+1 {
			k.claimedAt = sv.host.now
		}
	}
}

// noteDropped looks at a client's segment that the router has dropped. The router may take a late segment of an ended
// connection for a blocked ACK; see completesHandshake. It does so only if it has seen no SYN-ACK, which the model does not check.
func (sv *slotServer) noteDropped(s slotSegment) {
	isAcknowledged := func(k *slotSocket) bool { return s.ack == k.isn+1 }
	if s.has(ack) && !slices.ContainsFunc(sv.handshakes, isAcknowledged) {
		sv.handshakes = append(sv.handshakes, &slotSocket{slotServer: sv, state: socketGone, isn: s.ack - 1, claimedAt: sv.host.now})
	}
}

func (sv *slotServer) noteRouterStop() {
	for _, k := range sv.handshakes {
		k.isUnchecked = true
	}
}

// noteRouterStart lets the handshakes begin anew, since the router cannot know their age.
func (sv *slotServer) noteRouterStart() {
	for _, k := range sv.handshakes {
		k.claimedAt = sv.host.now
		k.isSYNUnseen = true
	}
}

// restart ends the server's process. Its kernel closes or resets the connections, and refuses SYNs for a while.
func (sv *slotServer) restart(down time.Duration, resets bool) {
	sv.downUntil = max(sv.downUntil, sv.host.now+down)
	for _, k := range slices.Clone(sv.open) {
		if resets {
			k.enter(socketGone)
			k.send(rstAck, k.isn+1)
		} else {
			k.close()
		}
	}
	for _, k := range sv.handshakes {
		if k.state == socketHalfOpen {
			k.enter(socketGone)
		}
	}
}

func (k *slotSocket) enter(state socketState) {
	k.state = state
	k.open = slices.DeleteFunc(k.open, k.is)
	switch state {
	case socketOpen:
		k.open = append(k.open, k)
	case socketGone:
		delete(k.sockets, k.key)
	}
}

// mayHoldSlot is for the handshakes of a server.
func (k *slotSocket) mayHoldSlot() bool { return k.host.now-k.claimedAt <= slotLapse }

func (k *slotSocket) is(other *slotSocket) bool { return k == other }

func (k *slotSocket) send(flags dprtest.Flags, seq uint32) {
	k.host.leave(slotSegment{from: k.key.Frontend, to: k.key.Client, flags: flags, seq: seq, ack: k.next})
}

func (k *slotSocket) sendSYNACK() bool {
	if k.state == socketHalfOpen {
		k.send(syn|ack, k.isn)
	}
	return k.state == socketHalfOpen
}

func (k *slotSocket) sendACK() {
	if k.state <= socketOpen {
		k.send(ack, k.isn+1)
	} else {
		k.send(ack, k.isn+2)
	}
}

func (k *slotSocket) receive(s slotSegment) {
	isOfConnection := s.seq-k.client.isn <= 3
	switch {
	case s.has(rst):
		if s.seq == k.next {
			k.handshakes = slices.DeleteFunc(k.handshakes, k.is)
			k.enter(socketGone)
			if k.since < k.host.routerSince { // The router may not know the client's numbers, so only a lookup shows it the end.
				k.claimedAt = k.host.now
				k.handshakes = append(k.handshakes, k)
			}
		} else if isOfConnection && k.state != socketHalfOpen {
			k.isUnchecked = true
			k.sendACK() // RFC 5961, section 3.2
		}
	case s.has(syn) && isOfConnection && k.state == socketHalfOpen:
		if k.isSYNUnseen {
			k.isSYNUnseen = false
			k.claimedAt = k.host.now
		}
		k.sendSYNACK()
	case s.has(syn):
		k.noteChallenged(k.host.byISN[s.seq])
		k.sendACK()
	case k.state == socketHalfOpen && s.ack != k.isn+1:
		k.host.leave(s.reset())
	case isOfConnection:
		k.receiveData(s)
	}
}

func (k *slotSocket) receiveData(s slotSegment) {
	if k.state == socketHalfOpen {
		k.handshakes = slices.DeleteFunc(k.handshakes, k.is)
		k.enter(socketOpen)
		k.host.checkLimit(k)
		k.host.after(k.client.work, k.close)
	}
	end := s.seq + span(s.flags, s.length)
	if int32(s.seq-k.next) <= 0 && int32(end-k.next) > 0 {
		k.next = end
		k.hasFIN = s.has(finAck)
	}
	if end != s.seq {
		k.sendACK()
	}
	k.isFINSeen = k.isFINSeen || s.ack == k.isn+2
	if k.state == socketClosing && k.hasFIN && k.isFINSeen {
		k.enter(socketTimeWait)
	}
}

func (k *slotSocket) close() {
	if k.state != socketOpen {
		return
	}
	k.enter(socketClosing)
	sendFIN := func() bool {
		isNeeded := k.state == socketClosing && !k.isFINSeen
		if isNeeded {
			k.send(finAck, k.isn+1)
		}
		return isNeeded
	}
	sendFIN()
	k.host.repeat(dataPauses, sendFIN, func() {})
	k.host.after(time.Minute, func() {
		if k.state != socketGone {
			k.enter(socketGone)
		}
	})
}

func (sv *slotServer) HasConnection(key dpr.FlowKey, timeWait bool) bool {
	k := sv.sockets[key]
	if k != nil && k.state == socketTimeWait {
		return timeWait
	}
	return k != nil
}

func (sv *slotServer) SocketStates(keys []dpr.FlowKey) (states []control.SocketState, _ error) {
	for _, key := range keys {
		switch k := sv.sockets[key]; {
		case k == nil || k.state == socketTimeWait:
			states = append(states, control.SocketGone)
		case k.state == socketHalfOpen:
			states = append(states, control.SocketOpening)
		default:
			states = append(states, control.SocketOpen)
		}
	}
	return states, nil
}

func (sv *slotServer) Find(keys []dpr.FlowKey, _ bool) (findings []expiry.Finding, _ error) {
	states, err := sv.SocketStates(keys)
	for i, state := range states {
		found := expiry.FindingOf(state)
		if state == control.SocketOpen && sv.sockets[keys[i]].state == socketClosing {
			found.Presence = expiry.Closed
		}
		findings = append(findings, found)
	}
	return findings, err
}

func (sv *slotServer) List(each func(key dpr.FlowKey, closing bool)) error {
	byClient := func(a, b dpr.FlowKey) int { return a.Client.Compare(b.Client) }
	for _, key := range slices.SortedFunc(maps.Keys(sv.sockets), byClient) {
		if k := sv.sockets[key]; k.state == socketOpen || k.state == socketClosing {
			each(key, k.hasFIN || k.state == socketClosing)
		}
	}
	return nil
}

func (*slotServer) Abort(func(dpr.FlowKey) bool) (int, error) { return 0, nil }
