package node

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// Reports are short. They only signal that there is news; the details come over the control channel.

// learn fetches the details that reports refer to and this host lacks. It does not wait for the answers.
func (n *Node) learn(ctx context.Context, asking *sync.WaitGroup, members []loadinfo.Member) {
	for i := range members {
		m := &members[i]
		if m.Local || !m.Node.IsValid() || n.late(m) {
			continue
		}
		if n.board.Lacks(m.ID) {
			var holds loadinfo.Holdings
			n.learnFrom(ctx, asking, m, askHolds, &holds, func() { n.board.SetHoldings(m.ID, holds) })
		}
		if known := func(id loadinfo.HostID) bool { return isMember(members, id) }; !all(m.Takeovers, known) {
			var silent []silentHost
			n.learnFrom(ctx, asking, m, askTaken, &silent, func() { n.hearOf(m, silent) })
		}
	}
}

// learnFrom sends a request to a host, unless the same one is pending. If it fails, the next call
// retries.
func (n *Node) learnFrom(ctx context.Context, asking *sync.WaitGroup, m *loadinfo.Member, path string, answer any, take func()) {
	key := [2]string{m.ID, path}
	if _, busy := n.learning.LoadOrStore(key, true); busy {
		return
	}
	asking.Go(func() {
		defer n.learning.Delete(key)
		ctx, cancel := context.WithTimeout(ctx, recallLimit)
		defer cancel()
		if n.ask(ctx, m, path, struct{}{}, answer) == nil {
			take()
		}
	})
}

func isMember(members []loadinfo.Member, id loadinfo.HostID) bool {
	return slices.ContainsFunc(members, func(o loadinfo.Member) bool { return loadinfo.HashHost(o.ID) == id })
}

func all[T any](list []T, is func(T) bool) bool {
	return !slices.ContainsFunc(list, func(x T) bool { return !is(x) })
}

// A silentHost describes a missing host, as remembered by the host that took it over. A node that
// started later has never heard from it, but may still serve connections that were dialled there.
type silentHost struct {
	ID       string                   `json:"id"`
	Boot     uint64                   `json:"boot"`
	Node     netip.AddrPort           `json:"node"`
	Dialled  []netip.Addr             `json:"dialled"`
	Silent   time.Duration            `json:"silent"`
	Dead     bool                     `json:"dead"`
	Services []loadinfo.ServiceReport `json:"services"` // for their Frontends
}

// silentHosts returns the hosts that this one has taken over.
func (n *Node) silentHosts() (list []silentHost) {
	for _, id := range n.failover.hosts() {
		if m := n.board.Member(id, time.Now()); m.ID != "" {
			list = append(list, silentHost{id, m.Boot, m.Node, m.Dialled, m.Age, n.signs.dead(id), m.Services})
		}
	}
	return list
}

// hearOf adds the hosts that a peer has taken over to the board, as if their last reports had arrived
// here. It ignores hosts that are already known, or that the peer's report does not list as taken over.
func (n *Node) hearOf(by *loadinfo.Member, list []silentHost) {
	n.wiring.Lock() // so that nobody sees such a host on the board before its signs are known
	defer n.wiring.Unlock()
	now := time.Now()
	for _, h := range list {
		known := n.board.Member(h.ID, now).ID != "" || n.board.At(h.Node) != ""
		if known || h.Silent < 0 || !h.Node.IsValid() || !slices.Contains(by.Takeovers, loadinfo.HashHost(h.ID)) {
			continue
		}
		last := loadinfo.Report{ID: h.ID, Boot: h.Boot, Node: h.Node, Dialled: h.Dialled, Services: h.Services, Resources: loadinfo.Unknown}
		if n.board.ReceiveProven(last, now.Add(-h.Silent)) == nil {
			n.signs.reportedMissing(h.ID, h.Dead)
		}
	}
}
