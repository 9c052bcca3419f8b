package dpr

import (
	"github.com/carom-dpr/carom/internal/flow/flowcount"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file tells apart the resets with which hosts refuse a SYN.

// A resetMark tells the entry host why a SYN got a reset. It is the reset's window, which means nothing otherwise (RFC
// 9293, section 3.10.7.3).
type resetMark uint16

const (
	unmarked   resetMark = 0
	noListener resetMark = 0xca80
	byFirewall resetMark = 0xca82
)

func markOf(p *Packet, h *header.Packet) resetMark {
	if !refusesSYN(h) {
		return unmarked
	}
	if mark := resetMark(header.TCP(p.Bytes()[h.L4:]).Window()); mark == noListener || mark == byFirewall {
		return mark
	}
	return unmarked
}

// refusesSYN reports whether a segment is the reset with which a stack refuses a SYN (RFC 9293, section 3.10.7.1).
func refusesSYN(h *header.Packet) bool {
	return h.TCPFlags&(header.RST|header.ACK) == header.RST|header.ACK && h.Seq == 0
}

// maxBans is how many resets in a row from a peer's firewall are taken for bans of single clients.
const maxBans = 3

// banCount counts the resets from a peer's firewall since the last handshake that was completed on a path.
type banCount struct {
	completed uint32
	n         uint8
}

// admitsNobody counts a reset from a peer's firewall, and reports whether that firewall seems to refuse all clients. It
// does if no handshake was ever completed on the path, or none since the last few resets.
func (c *callState) admitsNobody(j *job, peer PeerID) bool {
	counters := c.view.countersOf(j.key.Service, peer)
	if counters == nil {
		return false
	}
	t := &c.engine.handshakes
	t.mu.Lock()
	defer t.mu.Unlock()
	bans := &counters.bans[flowcount.PathIndex(j.key.Addr)]
	completed := c.view.completedHandshakes(j.key, peer)
	if bans.completed != completed {
		*bans = banCount{completed: completed}
	}
	bans.n = min(bans.n+1, maxBans+1)
	return completed == 0 || bans.n > maxBans
}
