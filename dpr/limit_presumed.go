package dpr

import (
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/slots"
)

// With a Steering, the kernel normally completes the handshake of a client that has dialled this host and is served
// here, without the engine. To check that client's ACK against MaxConnections, the engine must intercept the handshake,
// which lowers the rate of new connections by up to a quarter. So while the server is far from its limit, the engine
// presumes that a handshake will complete: it counts as a connection from its SYN on, and its ACK needs no check.
//
// Example: A and B dial h1, which has 990 of 1,000 slots free. B's SYN is forged.
//
//	both SYNs pass the engine             each counts as a connection; the rest of the handshakes bypasses the engine
//	after 1 s, h1 looks up both sockets   A's is established; B's is not, so h1 begins to intercept B's handshake
//	h1 looks up B's socket again          it is still not established, so B now counts as half open
//	about 3 s after B's SYN               B loses its slot, like any half-open connection
//
// The limit stays exact, since a presumed connection never loses its slot while its ACK could bypass the engine.
//
// Limit: if the kernel's lookup cannot see the server's sockets, a forged SYN keeps its slot until its flow times out.
//
// Limit: after a restart, the next router knows nothing of the handshakes that need no translation, whether they were
// presumed or intercepted. So an ACK that comes after the restart is not checked against the limit, and its connection
// counts only from the next scan of this host's sockets.
//
// Limit: if a client resets a connection that is older than the router, only the next lookup frees its slot. A new
// connection on the same ports keeps that slot, even if the limit has been lowered.

// presumeConnection makes a SYN that has taken a connection slot count as a connection at once, so that its ACK need
// not be intercepted. It returns false, and changes nothing, if the server is too near its limit for that.
func (c *callState) presumeConnection(j *job) bool {
	if j.slotState != slots.None {
		j.slotState = j.service.count.Slots.Presume(j.slotState, c.balancer.MaxConnections)
	}
	return j.slotState.IsPresumed()
}

// checkPresumed acts on the lookup of a flow's socket, if the flow is a presumed connection. If the socket is
// established, the presumption was right. Otherwise checkPresumed begins to intercept the handshake, and queues another
// lookup. If that finds no established socket either, the flow counts as half open, and so loses its slot about 3 s
// after its SYN.
//
// It returns true if it has just begun to intercept. The caller must then ignore this lookup, since the client's ACK
// may have passed between the lookup and the interception.
func (c *queryControl) checkPresumed(shard *flowtable.Shard, entry *flowtable.Entry, socket control.SocketState, now time.Duration) (awaitsLookup bool) {
	slotState := conntrack.SlotStateOf(entry)
	if !slotState.IsPresumed() {
		return false
	}
	key := entry.Key
	j := &job{key: &key, hash: new(c.table.Hash(&key)), shard: shard}
	switch {
	case socket == control.SocketOpen:
		endPresumedCheck(c.store, j, entry)
	case !isClaimed(entry):
		conntrack.DistrustSeq(entry)
		c.store.intercept(j)
		if isClaimed(entry) {
			c.table.queries.addLocal(&key)
			return true
		}
	case socket != control.SocketUnknown:
		table := c.view.Load().slotsOf(entry)
		conntrack.SetSlotState(entry, table, table.Doubt(slotState, now))
	}
	return false
}

// endPresumedCheck ends the interception that checkPresumed may have begun, once a client's ACK or a lookup has shown
// that the connection exists. The redispatcher, which ends other interceptions, cannot be relied on here. It ignores an
// ACK whose sequence number is far from the SYN's, and the client may have sent much data by now.
func endPresumedCheck(store flowStore, j *job, entry *flowtable.Entry) {
	if conntrack.SlotStateOf(entry).IsPresumed() && entry.HasFlags(conntrack.FlagRelayed) && isClaimed(entry) {
		store.endInterception(nil, j, &assignment{entry: entry})
	}
}
