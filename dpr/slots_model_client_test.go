package dpr_test

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// This file has the clients of the model of connection slots. A client sends one byte, and waits for the server's FIN.

// synPauses has the milliseconds between the SYNs of each kind of client. After the last pause, a client times out.
var synPauses = [][]int{
	{1000, 1000, 1000, 1000, 1000, 2000, 4000, 8000, 16000, 32000, 64000}, // Linux from 6.5 on
	{1000, 2000, 4000, 8000, 16000, 32000, 64000},                         // older Linux, and Windows 10
	{3000, 6000, 12000, 24000, 48000},                                     // older Windows
}

// dataPauses is the same for other segments, of both ends.
var dataPauses = []int{200, 400, 800, 1600, 3200, 6400, 12800, 25600, 51200, 102400, 120000}

type slotClientState int

const (
	clientDials slotClientState = iota
	clientConnected
	// These have no socket.
	clientServed
	clientRefused // or reset
	clientLeft
)

type slotClient struct {
	*slotWorld
	entry      *slotHost
	from, to   netip.AddrPort
	delay      time.Duration // to any host
	chosen     int           // by the policy
	work       time.Duration // how long the server takes
	reusesPort bool
	onEnd      func() // may be nil

	state          slotClientState
	deafUntil      time.Duration
	mayBeLost      bool // its latest segment, on a link or in a restart
	hasClosed      bool // its own direction
	isn, serverISN uint32
	acked          uint32 // by the server
	hasFIN         bool   // of the server

	since time.Duration // when it dialled
	// firstHeard and lastHeard say when the entry host's router has got a SYN.
	firstHeard, lastHeard time.Duration
	wasHeard              bool
	isSYNLost             bool      // the latest copy of its SYN has come to a host without a router
	admittedBy            *slotHost // the last host whose server has answered its SYN with a SYN-ACK or another ACK
}

// dial starts a client, on the port of an earlier one unless that is nil.
func (w *slotWorld) dial(e slotEvent, earlier *slotClient) *slotClient {
	c := &slotClient{slotWorld: w, delay: millis(e.LinkMillis), chosen: e.Chosen, work: millis(e.Millis), deafUntil: w.now + millis(e.DeafMillis), isn: w.newISN(), since: w.now}
	if earlier != nil {
		c.entry = earlier.entry
		c.from, c.to = earlier.from, earlier.to
		c.delay = earlier.delay
		c.reusesPort = true
	} else {
		family := 0
		if e.IPv6 {
			family = 1
		}
		c.entry = w.hosts[e.Host]
		c.from = withPort([]netip.AddrPort{client, client6}[family], len(w.clients))
		c.to = netip.AddrPortFrom(c.entry.addrs[family], 80)
	}
	w.clients = append(w.clients, c)
	w.dialing = append(w.dialing, c)
	w.byPort[c.from] = c
	w.byISN[c.isn] = c
	sendSYN := func() bool {
		if c.state == clientDials {
			c.send(slotSegment{from: c.from, to: c.to, flags: syn, seq: c.isn})
		}
		return c.state == clientDials
	}
	sendSYN()
	w.repeat(synPauses[e.Stack], sendSYN, func() {
		if c.state == clientDials {
			c.timeOut()
		}
	})
	return c
}

func (c *slotClient) hasSocket() bool { return c.state <= clientConnected }

// awaitsAnswer reports whether a client has a segment to retransmit.
func (c *slotClient) awaitsAnswer() bool { return c.hasSocket() && c.acked != c.next() }

func (c *slotClient) isDeaf() bool { return c.now < c.deafUntil }

func (c *slotClient) wasAdmitted() bool { return c.admittedBy != nil }

func (c *slotClient) enter(state slotClientState) {
	c.state = state
	c.dialing = slices.DeleteFunc(c.dialing, func(other *slotClient) bool { return other == c })
	if !c.hasSocket() && c.onEnd != nil {
		c.onEnd()
	}
}

func (c *slotClient) send(s slotSegment) {
	c.mayBeLost = !c.isMended
	c.carry(c.delay, func() { c.entry.arrive(s.bytes()) })
}

// next returns the sequence number after all that the client has sent.
func (c *slotClient) next() uint32 {
	if c.hasClosed {
		return c.isn + 3
	}
	return c.isn + 2
}

// segment returns a segment without data.
func (c *slotClient) segment(flags dprtest.Flags) slotSegment {
	s := slotSegment{from: c.from, to: c.to, flags: flags, seq: c.next(), ack: c.serverISN + 1}
	if c.hasFIN {
		s.ack++
	}
	return s
}

// sendRest sends what the server has not acknowledged, and reports whether there was any.
func (c *slotClient) sendRest() bool {
	if !c.awaitsAnswer() {
		return false
	}
	s := c.segment(ack)
	s.seq = c.acked
	if c.acked == c.isn+1 {
		s.length = 1
	}
	if c.hasClosed {
		s.flags = finAck
	}
	c.send(s)
	return true
}

func (c *slotClient) sendReliably() {
	c.sendRest()
	c.repeat(dataPauses, c.sendRest, func() {
		if c.awaitsAnswer() {
			c.timeOut()
		}
	})
}

func (c *slotClient) receive(s slotSegment) {
	switch {
	case c.isDeaf():
	case c.state == clientDials:
		c.receiveAnswer(s)
	case c.state == clientConnected:
		c.receiveWhileConnected(s)
	case s.has(rst):
	case c.state == clientServed && s.has(finAck): // TIME-WAIT
		c.send(c.segment(ack))
	case c.state == clientServed && s.flags == ack:
	default:
		c.send(s.reset())
	}
}

// receiveAnswer follows RFC 9293, section 3.10.7.3.
func (c *slotClient) receiveAnswer(s slotSegment) {
	isForSYN := s.has(ack) && s.ack == c.isn+1
	switch {
	case s.has(rst):
		if isForSYN {
			c.seen.refused++
			c.enter(clientRefused)
		}
	case !isForSYN:
		c.send(s.reset())
		c.mayBeLost = true // An earlier connection has answered the SYN, so TCP needs another.
	case s.has(syn):
		c.serverISN = s.seq
		c.acked = s.ack
		c.enter(clientConnected)
		c.send(slotSegment{from: c.from, to: c.to, flags: ack, seq: s.ack, ack: s.seq + 1})
		c.sendReliably()
	}
}

func (c *slotClient) receiveWhileConnected(s slotSegment) {
	isInSequence := s.seq == c.segment(ack).ack
	switch {
	case s.has(rst):
		if isInSequence {
			c.enter(clientRefused)
		}
		return
	case s.has(syn):
		c.send(c.segment(ack))
		return
	case s.seq-c.serverISN > 2: // It is of another connection.
		return
	}
	if int32(s.ack-c.acked) > 0 {
		c.acked = s.ack
	}
	if s.has(finAck) {
		c.hasFIN = true
		c.send(c.segment(ack))
		c.halfClose()
	}
	if c.hasFIN && c.acked == c.next() {
		c.enter(clientServed)
	}
}

func (c *slotClient) halfClose() {
	if c.state == clientConnected && !c.hasClosed {
		c.hasClosed = true
		c.sendReliably()
	}
}

// giveUp closes the socket without a word, as a client does that is not connected yet, or whose machine restarts.
func (c *slotClient) giveUp() {
	if c.hasSocket() {
		c.enter(clientLeft)
	}
}

func (c *slotClient) reset() {
	if c.state == clientConnected {
		c.send(c.segment(rstAck))
	}
	c.giveUp()
}

// noteHeard is called when the entry host's router gets a SYN. A lost SYN has left its queue, so the wait begins anew.
func (c *slotClient) noteHeard() {
	if !c.wasHeard || c.isSYNLost {
		c.firstHeard = c.now
	}
	c.wasHeard = true
	c.lastHeard = c.now
}
