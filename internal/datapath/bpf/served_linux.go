package bpf

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/tracking"
)

// withNATTable calls f while the NAT table and the sockets are open. It does not hold up changes of peers and
// services, so f may take long.
func (n *Datapath) withNATTable(method string, f func(*natTable) error) error {
	n.natMu.RLock()
	defer n.natMu.RUnlock()
	if n.natClosed {
		return fmt.Errorf("bpf: %s: %w", method, os.ErrClosed)
	}
	return wrap(f(n.progs.nat), "bpf: %s", method)
}

// Sockets returns the counts of the flows that this host serves of a service, wherever they were
// dialled: established TCP connections, or UDP flows. With Config.Pin they go on from those of the last
// process. Connections that come by no interface of the Config, such as those of this host itself, do not
// count. The counts may be read at any time, also after Close, and must not be written.
func (n *Datapath) Sockets(service string) tracking.SocketCounts {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.progs.nat.counts(n.progs.nat.loadIndex(service))
}

// updateFull reports whether this host serves so many flows that peers should redirect no more to it. The
// table still has room for those that are on their way.
func (n *Datapath) updateFull() bool {
	limits, size := natLimitsFor(n.cfg.MaxFlows), n.progs.nat.size()
	n.full = size >= limits.highWater || n.full && size >= limits.lowWater
	return n.full
}

// synRetransmitTime is how long a client may take to repeat its SYN for the first time.
const synRetransmitTime = 2 * time.Second

// SocketStates sets lives[i] to the state on this host of the TCP connection flows[i].
func (n *Datapath) SocketStates(flows []dpr.FlowKey, states []tracking.SocketState) error {
	return n.withNATTable("Lives", func(t *natTable) error {
		var uncertain []datapathFlowKey
		var indexes []int
		for i, f := range flows {
			outer := tcpKey(f.Client, f.Frontend)
			switch inner, e, found := t.find(&outer); {
			case found && !e.has(natAssured) && e.idle(n.router.ticks()) < synRetransmitTime:
				states[i] = tracking.Opening // with or without a socket
			case !found, e.isClosed():
				states[i] = tracking.Gone
			case e.isEstablished():
				states[i] = tracking.Open // if its socket is gone, the sweep finds that out
			default:
				uncertain, indexes = append(uncertain, inner), append(indexes, i)
			}
		}
		found, err := lookUpSockets(n.network.Sockets, uncertain)
		for i, state := range found {
			states[indexes[i]] = state
		}
		return err
	})
}

// ServedFlows returns the open flows that this host serves: those that were dialled at the given addresses of
// peers, and at those of its own. It fills in Proto, Client, Dialled, State, Idle and Inner, and
// Age as the time since the first packet.
func (n *Datapath) ServedFlows(peers, own []netip.Addr) (list []enginectl.Flow, err error) {
	n.mu.Lock()
	for _, a := range peers {
		if _, shared := n.state.Shared[a]; shared { // nothing tells which host such a flow has entered by
			own = append(slices.Clip(own), a)
		}
	}
	n.mu.Unlock()
	err = n.withNATTable("Served", func(t *natTable) error {
		now := n.router.ticks()
		for inner, e := range t.all() {
			wanted := peers
			if e.Frontend == inner.Frontend {
				wanted = own
			}
			outer := e.outer(inner)
			if state, open := e.state(); open && subnet.Covered(wanted, outer.Frontend.addr()) {
				list = append(list, enginectl.Flow{
					Proto: dpr.Proto(inner.Protocol), FlowKey: dpr.FlowKey{Client: outer.client(), Frontend: outer.frontend()}, State: state, Idle: e.idle(now),
					Age:   time.Duration(max(int32(now-e.Since), 0)) * tick,
					Inner: dpr.FlowKey{Client: inner.client(), Frontend: inner.frontend()},
				})
			}
		}
		return nil
	})
	return list, err
}

// Abort resets this host's TCP connections that were dialled at the addresses of peers, and returns their
// number. It cannot reach those of containers.
func (n *Datapath) Abort(frontends []netip.Addr) (aborted int, err error) {
	err = n.withNATTable("Abort", func(t *natTable) error {
		aborted, err = n.network.Sockets.Abort(func(c dpr.FlowKey) bool {
			inner := tcpKey(c.Client, c.Frontend)
			var e datapathNatEntry
			return t.entries.Lookup(&inner, &e) == nil && e.Frontend != inner.Frontend && subnet.Covered(frontends, e.Frontend.addr())
		})
		return err
	})
	return aborted, err
}

// lookUpSockets returns the state of each connection, by its inner ends.
func lookUpSockets(sockets *network.Sockets, keys []datapathFlowKey) ([]tracking.SocketState, error) {
	ends := make([]dpr.FlowKey, len(keys))
	for i := range keys {
		ends[i] = dpr.FlowKey{Frontend: keys[i].frontend(), Client: keys[i].client()}
	}
	return sockets.SocketStates(ends)
}

// importConnections gives the services' connections an entry if they have none. They began before
// the programs saw their packets; without an entry they would not count, and a redirected flow could
// take the ends of a container's connection.
func (n *Datapath) importConnections() error {
	t, now, limit := n.progs.nat, n.router.ticks(), natLimitsFor(n.cfg.MaxFlows).direct
	var failed error
	err := n.network.Sockets.List(func(c dpr.FlowKey, closing bool) {
		inner := tcpKey(c.Client, c.Frontend)
		s, isService := n.progs.serviceAt(&inner)
		if !isService || t.size() >= limit || failed != nil {
			return
		}
		e := datapathNatEntry{Flags: natAssured, Frontend: inner.Frontend, ClientPort: inner.ClientPort, LoadIndex: uint16(s.LoadIndex), Since: now, LastSeen: now}
		if closing {
			e.Flags |= natServerFIN
		}
		failed = t.add(&inner, &e)
	})
	return wrap(errors.Join(err, failed), "record the connections that are open already")
}
