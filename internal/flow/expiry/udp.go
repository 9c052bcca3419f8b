package expiry

import (
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
)

// No packet says that a UDP flow has ended, so only idle timeouts end one. This file has their rules, for the engine's
// table and for BPF's tables of redirected and of served flows.
//
// A flow begins with the short timeout (UDPNew, 30 s). Its second datagram makes it assured, which gives it the long
// timeout (UDPFlow, 5 min), but only if the table has room; see RoomForAssured. The entry host does not see direct
// replies, so it queries the serving host before it forgets a redirected flow.
//
// Example: A dials h1, and h2 serves it. A subscribes to a stream with three datagrams, and then only listens.
//
//	A's second datagram passes h1   the flow is assured
//	A is silent for 5 min           h1 queries h2, whose server still sends; h1 keeps the flow
//	every 30 s                      h1 queries h2 again
//	h2's server stops sending       h2 removes its entry 5 min later; h1 does at its next query

// MaxAssuredUDP returns how many UDP flows may be assured in a table for maxFlows flows, of which tcpFlows are TCP's.
// An assured flow has the long timeout of the state UDPFlow, and is never evicted for a new flow. All further UDP flows
// are treated as UDPNew.
//
// Most assured flows have long ended and only await their timeout, and anybody can forge them. So they get only half of
// the room that TCP leaves, and the other half stays available for new flows.
func MaxAssuredUDP(maxFlows, tcpFlows int) int { return (maxFlows - tcpFlows + 1) / 2 }

// RoomForAssured returns a threshold: a UDP flow may become assured while fewer flows than that are assured already.
// limit is the result of MaxAssuredUDP. isLongLived says that the flow's client has sent three datagrams in all
// (flowstate.SessionDatagrams), with whatever pauses. Any other flow is one-shot.
//
// A flow that looks one-shot may be an application's session that pauses after its first exchange. So it is assured,
// too, while there is plenty of room. But the queries to a name server would fill any table, so one-shot flows leave
// half of the limit to long-lived ones. If a resolver sends further queries from a port whose flow still exists, that
// flow counts as long-lived.
func RoomForAssured(limit int, isLongLived bool) int {
	if isLongLived {
		return limit
	}
	return (limit + 1) / 2
}

// UDPTimeouts say how long a UDP flow may be idle: New is the short timeout, of the state UDPNew, and Flow is the long
// one, of the state UDPFlow.
type UDPTimeouts struct{ New, Flow time.Duration }

func (t UDPTimeouts) timeoutOf(state flowstate.State) time.Duration {
	if state == flowstate.UDPFlow {
		return t.Flow
	}
	return t.New
}

// UDPFacts are what a table knows about a UDP flow.
type UDPFacts struct {
	State flowstate.State
	// Idle is the time since the flow's last datagram.
	Idle time.Duration
	// Unreplied says that this host serves the flow, and that its server has never replied.
	Unreplied bool
}

// CheckTimeout returns whether an idle UDP flow is kept, expires, or stops counting as load. changesIn is how much
// longer the flow must stay idle until that result changes.
//
// Anybody can send datagrams that no server answers. Such a flow keeps its serving host as long as any other, since a
// syslog sender, for example, never gets an answer. But it costs the server nothing while its client is silent, so it
// stops counting as load after the short timeout.
func (t UDPTimeouts) CheckTimeout(f UDPFacts) (_ Action, changesIn time.Duration) {
	timeout := t.timeoutOf(f.State)
	switch {
	case f.Idle >= timeout:
		return Expire, 0
	case !f.Unreplied:
		return Keep, timeout - f.Idle
	case f.Idle >= t.New:
		return Uncount, timeout - f.Idle
	}
	return Keep, min(t.New, timeout) - f.Idle
}

// CheckTimedOut decides, on the entry host, about a redirected UDP flow whose client has been silent for the flow's
// timeout. The client may only be listening to replies that the entry host does not see. So the flow stays, and server,
// its serving host, is queried once in each short timeout (30 s). The flow ends when that host reports it gone, or has
// left three queries in a row unanswered. round is the time since the previous timeout check.
//
// The callers skip CheckTimedOut, and remove the flow at its timeout, if the table is short of room. The flow is also
// removed if the serving host runs an earlier release, which knows no queries about UDP.
func (t UDPTimeouts) CheckTimedOut(f UDPFacts, round time.Duration, server *Peer, now time.Duration) Action {
	const queries = 3
	patience := max(queries*t.New, unresponsiveAfter)
	overdue := f.Idle - t.timeoutOf(f.State)
	switch {
	case min(overdue, server.facts(true, now).silence) >= patience:
		return Expire
	case overdue%t.New <= round+time.Second: // BPF knows idle times only to the second.
		return Query
	}
	return Keep
}

// HasSentSince reports whether a UDP flow has had a datagram since its client fell silent. idle is the time since the
// flow's last datagram, as this host sees it. silence is how long the entry host had seen no datagram of the client
// when it made its query. The server's prompt reply to the client's last datagram does not count.
func HasSentSince(idle, silence time.Duration) bool {
	const margin = 2 * time.Second // Each of the two hosts may know an idle time only to the second.
	return idle < silence-min(margin, silence/2)
}

// WithTimeLeft returns a state and an idle time with which a UDP flow expires after being silent for left more. A
// router in user space restores its predecessor's flows with it, since nftables' sets tell only how much time an
// element has left. A flow with no more than the short timeout left is restored as UDPNew, and stays so until its next
// datagram.
//
// Limit: after such a restart, a long-lived flow counts as one-shot again, unless its server has sent three replies in
// quick succession. It counts as load again only after three datagrams in quick succession, so a drain may succeed
// while slower flows are still in use. A drain before the restart prevents that.
func (t UDPTimeouts) WithTimeLeft(left time.Duration) (_ flowstate.State, idle time.Duration) {
	if left <= t.New {
		return flowstate.UDPNew, t.New - left
	}
	return flowstate.UDPFlow, max(t.Flow-left, 0)
}
