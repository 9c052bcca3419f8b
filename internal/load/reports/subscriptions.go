package reports

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/balance/hashing"
	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/lb"
)

// This file is the entry host's side of load notices: it chooses the peers to subscribe at, renews the subscriptions,
// and stores the counts that the notices bring. notices.go has the rule and an example.

// A subscriptionList has the peers from which this host wants load notices about one service. Notices.mu guards it.
type subscriptionList struct {
	*Notices
	service   ServiceID
	peers     map[string]*subscribedPeer // by ID; a peer that is no longer wanted stays until its lease ends
	wanted    []*subscribedPeer
	redirects price.Meter   // measures how many flows this host redirects in a second
	size      float64       // how many peers are wanted; at least minSubscribed
	sizedAt   time.Duration // when size was set
	due       atomic.Int64  // when the next subscription must be renewed, or the next lease ends
}

type subscribedPeer struct {
	id                 string
	notice             lb.Notice
	waiting, idle      atomic.Int32 // the counts in the peer's latest notice
	live               lb.Gauge
	subscriptionSentAt time.Duration // when this host last sent the peer a subscription, ordinary or advance
	renewAt            time.Duration // from then on, the next choice of a host renews the subscription
	subscribedAt, seq  uint64        // from the peer's latest notice; subscribedAt is when the subscription that it answers was sent
}

// minSubscribed is the least number of peers at which a host subscribes, if there are so many. Choosing the least
// loaded of eight peers balances nearly as well as choosing among all.
const minSubscribed = 8

// subscribedPerHostLoad is the number of peers at which a host subscribes if it redirects as much load as an average
// peer serves. For three times that load, it subscribes at three times as many. Any host redirects twice that load now
// and then, so the factor is chosen such that minSubscribed peers are enough for twice the load.
const subscribedPerHostLoad = minSubscribed / 2

// Redirects count the flows of a service that this host has redirected.
type Redirects struct {
	Open  int
	Total uint64 // all so far, from any start, since only its growth is used; 0 if hosts report no lb.Host.Rate
}

// Attach chooses the peers from which this host wants load notices about a service, and connects a snapshot to those
// notices. It sets the snapshot's OnWatch and WatchAhead, by which a policy sends the subscriptions, and points the
// chosen peers' Feeds at the counts from their notices. Call it once the hosts' flags and prices are final, before a
// policy gets the snapshot. This host need not have the service itself.
//
// Attach itself sends only the advance subscriptions of askForOwnLoads and cutShort.
//
// The peers with the lowest price, which are the nearest, are chosen first. The others get only the spillover, for
// which their reports are enough. A peer with the LAN price is never chosen: neither host has time to spare for notices.
//
// The number of peers grows with the load that this host redirects, since eight peers could not absorb any amount. A
// host that redirects the load of three average peers subscribes at twelve. That load is measured both in open
// connections and in new connections per second, and the larger result counts. The second measure is needed where most
// connections are idle, and hide the few busy ones.
func (n *Notices) Attach(service string, snap *lb.Snapshot, redirected Redirects) {
	var peers []rankedHost
	var saturated []string
	var conns, rate float64
	for i := range snap.Hosts {
		switch h := &snap.Hosts[i]; {
		case loadrule.IsLANPrice(h.Price):
			saturated = append(saturated, h.ID)
		case h.Eligible() && !h.IsLocal() && h.Age > 0:
			rank := hashing.Mix(uint64(n.self)<<32 | uint64(HashHost(h.ID)))
			peers = append(peers, rankedHost{rank: rank, Host: h})
			conns += float64(h.Feed.Reported)
			rate += h.Rate
		}
	}
	slices.SortFunc(peers, func(a, b rankedHost) int {
		return cmp.Or(cmp.Compare(a.Price, b.Price), cmp.Compare(a.rank, b.rank))
	})
	meanConns := conns / float64(max(len(peers), 1))
	meanRate := rate / float64(max(len(peers), 1))

	unreported := lackOwnLoad(snap, peers)
	if len(unreported) > 0 {
		n.poll(n.now()) // askForOwnLoads needs the notices, and the policy may never call Snapshot.Watch, which polls.
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.subscriptionsOf(HashService(service))
	now := n.now()
	redirectRate, _ := l.redirects.Read(redirected.Total, now)
	forOpen := subscribedPerHostLoad * float64(redirected.Open) / (meanConns + 1)
	forNew := subscribedPerHostLoad * redirectRate / (meanRate + 1)

	renewals := float64(now-l.sizedAt) / float64(n.renewInterval())
	factor := math.Exp2(renewals)

	// The rate of new connections can at most double the list in each renewInterval. The peers' reports show a surge
	// late, so at its start every host seems to redirect the load of many peers. Without the limit, every host would
	// subscribe at all peers, and all would send their clients to the same idle ones. Growth for open connections is
	// not limited: each of a burst of long connections is placed only once, so the burst must be spread widely at once.
	forNew = min(forNew, l.size*factor)
	needed := min(max(forOpen, forNew), float64(len(peers)))

	// The list shrinks by at most half in each renewInterval. If a peer were dropped and soon needed again, its counts
	// would be unknown until it answers the new subscription.
	l.size = max(needed, l.size/factor, minSubscribed)
	l.sizedAt = now
	l.setWanted(peers[:min(int(l.size), len(peers))], now)
	l.cutShort(saturated, now)
	l.askForOwnLoads(unreported, now)
	l.flush()
	if len(peers) > 0 {
		snap.OnWatch = l.subscribe
		snap.WatchAhead = l.subscribeInAdvance
	}
	own := n.published[l.service]
	if self := snap.Self(); self >= 0 && own != nil {
		snap.Hosts[self].Feed.Waiting = own.Waiting
		snap.Hosts[self].Feed.Idle = own.Idle
	}
}

// subscriptionsOf returns a service's list of subscriptions, and makes an empty one if there is none. The caller holds
// mu.
func (n *Notices) subscriptionsOf(service ServiceID) *subscriptionList {
	if n.subscriptions[service] == nil {
		n.subscriptions[service] = &subscriptionList{Notices: n, service: service, peers: map[string]*subscribedPeer{}, size: minSubscribed}
	}
	return n.subscriptions[service]
}

// A rankedHost is a peer with a rank, which is a hash of the peer's ID and this host's. Among peers of equal price,
// this host subscribes at those of the lowest rank. Each host gets another order, so all peers have about as many
// subscribers.
type rankedHost struct {
	rank uint64
	*lb.Host
}

// setWanted replaces the peers to subscribe at, and points their Feeds at the counts from their notices. It sends
// nothing. A peer that is no longer wanted is forgotten after its lease has ended.
func (l *subscriptionList) setWanted(hosts []rankedHost, now time.Duration) {
	maps.DeleteFunc(l.peers, func(_ string, p *subscribedPeer) bool {
		return now >= p.subscriptionSentAt+l.lease() && !slices.Contains(l.wanted, p)
	})
	l.wanted = l.wanted[:0]
	for _, h := range hosts {
		p := l.peerOf(h.Host, now)
		h.Feed.Notice = &p.notice
		h.Feed.Waiting = lb.GaugeOf(&p.waiting)
		h.Feed.Idle = lb.GaugeOf(&p.idle)
		l.wanted = append(l.wanted, p)
	}
	l.due.Store(0)
}

// peerOf returns the list's entry for a host, and adds an empty one if there is none. It discards the count of the
// host's last notice if that notice's lease has ended.
func (l *subscriptionList) peerOf(h *lb.Host, now time.Duration) *subscribedPeer {
	p := l.peers[h.ID]
	if p == nil {
		p = &subscribedPeer{id: h.ID}
		l.peers[h.ID] = p
	}
	if now >= time.Duration(p.subscribedAt)+l.lease() { // renewSubscriptions does this, too, but only while clients come
		p.notice.Clear()
	}
	p.live = h.Feed.Live
	return p
}

// cutShort ends the notices of peers before their leases do. It replaces each ordinary subscription by an advance one,
// which gets only a few notices.
func (l *subscriptionList) cutShort(peers []string, now time.Duration) {
	for _, id := range peers {
		if p := l.peers[id]; p != nil && p.renewAt != 0 {
			p.renewAt = 0
			l.enqueueSubscription(p, kindAdvanceSubscription, now)
		}
	}
}

// lackOwnLoad returns the peers whose reports lack an OwnLoad, the figure that a program reports as its load. It
// returns nil if no host of the snapshot has such a figure.
func lackOwnLoad(snap *lb.Snapshot, peers []rankedHost) []rankedHost {
	if !slices.ContainsFunc(snap.Hosts, func(h lb.Host) bool { return h.Feed.HasOwnLoad }) {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(peers), func(h rankedHost) bool { return h.Feed.HasOwnLoad })
}

// askForOwnLoads sends advance subscriptions to peers whose reports lack an OwnLoad, and takes that figure from the
// waiting count in their notices instead. A peer of an earlier release sends its program's load only in notices. These
// peers are not added to l.wanted, and their Feeds get no Notice. Otherwise every host would have fresh counts of all
// of them, and all would send their clients to the same idle one.
func (l *subscriptionList) askForOwnLoads(hosts []rankedHost, now time.Duration) {
	for _, h := range hosts {
		p := l.peerOf(h.Host, now)
		l.renewInAdvance(p, now)
		if notified := (lb.Feed{Notice: &p.notice}); notified.HasNotice() {
			h.Feed.HasOwnLoad = true
			h.Feed.OwnLoad = uint32(p.waiting.Load())
		}
	}
}

// pollsPerInterval is how often NoticesConfig.Poll may be called in one notifyInterval: by default once in 0.1 ms.
// Without a limit, each connection of a flood would call it.
const pollsPerInterval = 20

// subscribe implements lb.Snapshot.Watch, which a picker calls before each choice of a host. It reads the notices that
// have arrived, and renews the subscriptions that need it.
func (l *subscriptionList) subscribe() {
	now := l.now()
	l.poll(now)
	if int64(now) >= l.due.Load() {
		l.renewSubscriptions(now)
	}
}

// subscribeInAdvance implements lb.Snapshot.WatchAhead, which a policy calls when it builds a picker. It keeps up
// advance subscriptions at the wanted peers, so that their counts are known when the next client comes.
func (l *subscriptionList) subscribeInAdvance() {
	l.poll(l.now()) // Otherwise unread notices would fill the socket's buffer before the next client comes.
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.now()
	for _, p := range l.wanted {
		l.renewInAdvance(p, now)
	}
	l.flush()
}

// renewInAdvance enqueues an advance subscription for a peer, unless the peer was sent a subscription of either kind
// within the last aheadInterval (1.5 s). The caller holds mu.
func (l *subscriptionList) renewInAdvance(p *subscribedPeer, now time.Duration) {
	if now >= p.subscriptionSentAt+l.aheadInterval() {
		l.enqueueSubscription(p, kindAdvanceSubscription, now)
	}
}

// poll reads the notices that have arrived, unless that was done within the last 0.1 ms (by default). If some notices
// were lost, it discards all counts from notices, and has the subscriptions sent again.
func (n *Notices) poll(now time.Duration) {
	if !n.claimPoll(now) {
		return
	}
	if complete := n.cfg.Poll(); !complete {
		n.restartSubscriptions()
	}
}

// claimPoll reports whether enough time has passed since the last call of NoticesConfig.Poll, and if so records a call
// at now. Of several goroutines that ask at the same moment, only one gets true.
func (n *Notices) claimPoll(now time.Duration) bool {
	last := n.lastPoll.Load()
	isDue := n.cfg.Poll != nil && now-time.Duration(last) >= n.notifyInterval()/pollsPerInterval
	return isDue && n.lastPoll.CompareAndSwap(last, int64(now))
}

// restartSubscriptions discards the counts from all notices after the socket's buffer has overflowed. A full buffer
// drops the newest notices, so the stored counts may be out of date. Each subscription is then sent again at the next
// opportunity, and the peer answers it with a new notice.
func (n *Notices) restartSubscriptions() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, l := range n.subscriptions {
		for _, p := range l.peers {
			p.notice.Clear()
			p.subscriptionSentAt = min(p.subscriptionSentAt, n.now()-n.aheadInterval())
			p.renewAt = 0
		}
		l.due.Store(0)
	}
}

// renewSubscriptions sends a subscription to each wanted peer whose renewAt has come. It also discards the count of
// each wanted peer whose last notice answered a subscription that has expired.
func (l *subscriptionList) renewSubscriptions(now time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	due := now + l.renewInterval()
	for _, p := range l.wanted {
		if expires := time.Duration(p.subscribedAt) + l.lease(); now >= expires {
			p.notice.Clear()
		} else {
			due = min(due, expires)
		}
		if now >= p.renewAt {
			p.renewAt = now + l.renewInterval()
			l.enqueueSubscription(p, kindSubscription, now)
			l.cfg.OnDemand(l.lease())
		}
		due = min(due, p.renewAt)
	}
	l.due.Store(int64(due))
	l.flush()
}

// enqueueSubscription adds a subscription of the given kind to the messages that flush sends. The caller holds mu.
func (l *subscriptionList) enqueueSubscription(p *subscribedPeer, kind uint8, now time.Duration) {
	// An ordinary and an advance subscription may be made at the same instant. Their times must still differ, since the
	// peer drops a subscription as a replay unless its time is later than that of the previous one.
	p.subscriptionSentAt = max(now, p.subscriptionSentAt+1)
	l.stats.SentWatches++
	l.enqueue(p.id, notice{
		kind:         kind,
		service:      l.service,
		incarnation:  l.cfg.Incarnation,
		subscribedAt: uint64(p.subscriptionSentAt),
	})
}

// receiveNotice stores the counts of a peer's notice, unless the notice is unwanted or older than the stored one. It
// returns the field of NoticeStats that the caller must increment. Notices are ordered first by the time of the
// subscription that they answer, and only then by seq, since seq starts over when the peer restarts.
func (l *subscriptionList) receiveNotice(from string, m *notice) *uint64 {
	p := l.peers[from]
	switch {
	case p == nil || m.incarnation != l.cfg.Incarnation || m.subscribedAt > uint64(p.subscriptionSentAt):
		return &l.stats.Unwanted
	case m.subscribedAt < p.subscribedAt:
		return &l.stats.Replayed
	case m.subscribedAt == p.subscribedAt && m.seq <= p.seq:
		return &l.stats.Replayed
	}
	expires := time.Duration(m.subscribedAt) + l.lease()
	if l.now() >= expires {
		return &l.stats.Unwanted
	}
	p.subscribedAt = m.subscribedAt
	p.seq = m.seq
	p.waiting.Store(int32(min(m.waiting, math.MaxInt32)))
	p.idle.Store(int32(min(m.idle, math.MaxInt32)))
	p.notice.Store(m.conns, p.live.Load())
	l.due.Store(min(l.due.Load(), int64(expires)))
	return &l.stats.Notices
}
