package node

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/subnet"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// A host does not know all connections at its addresses after it has started, after it was cut off,
// or when it takes over from another. The serving hosts know them by their sockets, so it queries
// them. There is one rule: an answer counts only if it is newer than the last moment at which a
// connection could begin unnoticed. Until all peers have given such an answer, packets of unknown
// connections are held instead of refused, and their senders repeat them.

const (
	// holdPeriods is how many report periods packets are held for a peer that reports but does not
	// answer queries.
	holdPeriods = 20
	// recallLimit is how long one query may take. Ten thousand connections take a tenth of a second.
	recallLimit = 2 * time.Second
)

// patience is holdPeriods as a time. However short the period is, it leaves room for several queries.
func (c *Config) patience() time.Duration { return max(holdPeriods*c.Period, 5*recallLimit) }

// A recaller recovers connections from the peers that serve them. Only muteHosts and suspect may be
// called from other goroutines.
type recaller struct {
	n        *Node
	doubt    time.Time // when a connection could last begin unnoticed, on any peer
	returned bool      // a peer that is new, or was silent, has answered; the caller resets it
	settled  bool      // such a peer has answered again, after it had time to hear everybody; the caller resets it

	suspects sync.Map // by host ID

	mu sync.Mutex
	of map[string]query // by host ID
}

// A query is the state of the queries to one peer.
type query struct {
	answered time.Time // when the last query that succeeded was sent
	failing  time.Time // since when queries fail; zero if they do not
	mute     bool      // they have failed for so long that nothing waits for them
}

func newRecaller(n *Node) *recaller { return &recaller{n: n, of: make(map[string]query)} }

// A roster is the cluster's members at one moment.
type roster struct {
	members []loadinfo.Member
	at      time.Time
}

// steady returns since when a member's reports have come without a gap. Before that it may have
// answered at this host's addresses.
func (c roster) steady(m *loadinfo.Member) time.Time { return c.at.Add(-m.Steady) }

// deadlines returns the two times after which a peer must be queried. The second query finds
// connections that were under way during the first.
func (r *recaller) deadlines(c roster, m *loadinfo.Member) (first, second time.Time) {
	if first = c.steady(m); r.doubt.After(first) {
		first = r.doubt
	}
	return first, first.Add(joinPeriods * r.n.cfg.Period)
}

// awaited reports whether packets are held for a member as long as its answer is missing.
func (r *recaller) awaited(m *loadinfo.Member) bool {
	return !m.Local && m.Node.IsValid() && !r.of[m.ID].mute && (!r.n.late(m) || r.n.signs.expected(m.ID))
}

// complete reports whether no peer can serve a connection that this host does not know.
func (r *recaller) complete(c roster) bool {
	return !slices.ContainsFunc(c.members, func(m loadinfo.Member) bool {
		_, second := r.deadlines(c, &m)
		return r.awaited(&m) && (r.n.late(&m) || r.of[m.ID].answered.Before(second))
	})
}

// answeredSince reports whether all peers have answered a query since a time.
func (r *recaller) answeredSince(c roster, t time.Time) bool {
	return !slices.ContainsFunc(c.members, func(m loadinfo.Member) bool { return r.awaited(&m) && r.of[m.ID].answered.Before(t) })
}

// recall queries the peers that are due for the connections that were dialled at the addresses, and
// waits for their answers.
func (r *recaller) recall(ctx context.Context, c roster, dialled []netip.Addr) {
	ctx, cancel := context.WithTimeout(ctx, recallLimit)
	defer cancel()
	now, next := time.Now(), make([]query, len(c.members))
	var asking sync.WaitGroup
	for i := range c.members {
		m, q := &c.members[i], &next[i]
		*q = r.of[m.ID]
		_, suspect := r.suspects.LoadAndDelete(m.ID)
		switch first, second := r.deadlines(c, m); {
		case m.Local || !m.Node.IsValid() || r.n.late(m):
			q.failing, q.mute = time.Time{}, q.mute && !r.n.signs.missing(m.ID)
		case suspect, q.mute, !q.failing.IsZero(), q.answered.Before(first), q.answered.Before(second) && !now.Before(second):
			asking.Go(func() { r.record(q, m, now, r.ask(ctx, m, dialled)) })
		}
	}
	asking.Wait()
	of := make(map[string]query, len(next))
	for i, q := range next {
		m := &c.members[i]
		firstSince := func(t time.Time) bool { return r.of[m.ID].answered.Before(t) && !q.answered.Before(t) }
		r.returned = r.returned || firstSince(c.steady(m))
		r.settled = r.settled || firstSince(c.steady(m).Add(joinPeriods*r.n.cfg.Period))
		of[m.ID] = q
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.of = of
}

// ask queries one peer, and reports whether the engine has its connections now.
func (r *recaller) ask(ctx context.Context, m *loadinfo.Member, dialled []netip.Addr) bool {
	var flows []servedFlows
	if r.n.ask(ctx, m, askServed, dialled, &flows) != nil {
		return false
	}
	r.n.signs.heard(m.ID, time.Now())
	return r.enter(m.ID, flows, dialled) || len(flows) == 0
}

// enter gives the engine the flows that a peer serves, but only those at the addresses that the peer
// was asked about. It fails if the engine does not know the peer yet.
func (r *recaller) enter(host string, flows []servedFlows, dialled []netip.Addr) bool {
	r.n.wiring.Lock() // so that the kernel knows each peer that the engine knows
	defer r.n.wiring.Unlock()
	peer, now := tracking.Of(r.n.engine).PeerID(host), time.Now()
	if peer == 0 { // which would mean that this host serves them
		return false
	}
	for _, f := range flows {
		open := f.State == dpr.Established || f.State == dpr.Closing || f.State == dpr.UDPFlow
		if !open || !subnet.Covered(dialled, f.Dialled.Addr()) {
			continue
		}
		for _, client := range f.Clients {
			tracking.Of(r.n.engine).Enter(&tracking.Carried{Proto: f.Proto, Client: client, Dialled: f.Dialled, State: f.State, Peer: peer}, now)
		}
	}
	return true
}

// record notes the result of a query, and logs when a peer becomes mute or answers again.
func (r *recaller) record(q *query, m *loadinfo.Member, sent time.Time, ok bool) {
	switch {
	case ok:
		if q.mute {
			r.n.cfg.Logger.Info("a peer answers queries again", "peer", m.ID)
		}
		*q = query{answered: sent}
	case q.failing.IsZero():
		q.failing = sent
	case !q.mute && time.Since(q.failing) > r.n.cfg.patience():
		q.mute = true
		r.n.cfg.Logger.Warn("a peer reports but does not answer queries, so this host may reset connections that it serves: open its TCP port",
			"peer", m.ID, "at", m.Node)
	}
}

// suspect notes that another request to a peer has failed. The peer is then queried until it answers,
// so that operators learn of a closed port before a failover needs it.
func (r *recaller) suspect(id string) { r.suspects.Store(id, true) }

// muteHosts returns the IDs of the hosts that report but do not answer queries.
func (r *recaller) muteHosts() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	var list []string
	for id, q := range r.of {
		if q.mute {
			list = append(list, id)
		}
	}
	return list
}
