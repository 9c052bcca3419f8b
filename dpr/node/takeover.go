package node

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/network"
	"github.com/carom-dpr/carom/internal/siphash"
	"github.com/carom-dpr/carom/internal/subnet"
	"github.com/carom-dpr/carom/loadinfo"
)

// When a host is missing, another one takes over its addresses. It forwards the connections that the
// missing host had handed to others, and decides about new ones. Connections that the missing host
// served itself wait until it is back, and are reset if it turns out to be dead.

const (
	// If a host's link flaps, its addresses are taken over at most twice in movesTime, since each move
	// stalls its connections for a moment.
	maxMoves  = 2
	movesTime = 3 * time.Minute
	// turnPeriods is how many report periods a host has to take over before it is the next one's turn.
	// The first may not be allowed to.
	turnPeriods = 4
)

// A Takeover says which host answers at the addresses of a missing one.
type Takeover struct {
	// Host is the ID of the missing host, By that of the host that answers in its place.
	Host, By string
	// Addrs are the addresses. They are set only in the status of By.
	Addrs []netip.Addr
	// Since is when the takeover began. It is set only in the status of By.
	Since time.Time
	// Why gives the reason, for people.
	Why string
}

// A takeover is a Takeover by this host.
type takeover struct {
	addrs []netip.Addr
	owner loadinfo.Member // as it last described itself
	since time.Time
	dead  bool // the owner is dead, and packets no longer wait for it
}

// A failover keeps connections alive at this host's addresses, and at those of missing hosts.
type failover struct {
	n         *Node
	recaller  *recaller
	mover     *mover
	own       *addrWatch
	moves     map[string][]time.Time // recent takeovers, by the missing host's ID
	holding   bool                   // packets of unknown connections are held
	contested bool                   // in the last round another host answered at an address of this one

	// Only run changes the rest. Others read it under mu.
	mu        sync.Mutex
	takeovers map[string]*takeover // by the missing host's ID
}

func newFailover(n *Node) *failover {
	return &failover{
		n: n, recaller: newRecaller(n), mover: newMover(&n.cfg), own: &addrWatch{n: n},
		moves: make(map[string][]time.Time), takeovers: make(map[string]*takeover),
	}
}

// run makes a round each period, and whenever a host goes missing or returns, until ctx is done.
func (f *failover) run(ctx context.Context) error {
	n, started := f.n, time.Now()
	every := time.NewTicker(n.cfg.Period)
	defer every.Stop()
	var asking sync.WaitGroup
	defer asking.Wait()
	var last []loadinfo.Member
	for ctx.Err() == nil {
		now := time.Now()
		c := roster{n.board.Members(now), now}
		n.inquire(ctx, &asking, c.members, now)
		n.learn(ctx, &asking, c.members)
		for _, m := range findRestarted(last, c.members) {
			asking.Go(func() { n.resetForgotten(ctx, m) })
		}
		last = c.members
		n.provoker.repeat(now)
		n.checkOffer(now)
		// A host that has just started may not have heard of all peers yet.
		joining := len(c.members) < 2 || !n.claims.none() || n.State() == loadinfo.Joining
		f.reclaim(ctx, c, joining && now.Sub(started) < n.cfg.patience())
		n.judge(ctx, c.members)
		f.decide(ctx, c)
		n.signs.worked(time.Now())
		select {
		case <-ctx.Done():
		case <-n.signs.changed:
		case <-every.C:
		}
	}
	f.mover.running.Wait()
	if err := n.host.Network.Answer(nil); err != nil {
		return fmt.Errorf("node: addresses of missing hosts: %w", err)
	}
	return nil
}

// reclaim recalls connections that this host may not know, and holds their packets meanwhile. Then it
// announces its addresses, if another host may have answered at them.
func (f *failover) reclaim(ctx context.Context, c roster, joining bool) {
	was := f.contested
	f.contested = f.rivalled(c.members)
	if was || f.contested {
		f.recaller.doubt = c.at
	}
	if joining || !f.recaller.complete(c) {
		f.holdUnknown()
	}
	if !f.own.silent() { // or all queries would fail, and the peers get the blame
		f.recaller.recall(ctx, c, f.addrs())
	}
	if f.holding && !joining && f.recaller.complete(c) {
		f.holding = false
		f.release(f.settled())
	}
	// A peer that returns may claim an address too briefly for its reports to show it.
	if f.recaller.returned || f.recaller.settled || was || f.contested {
		f.recaller.settled = false
		if err := f.n.host.Network.Announce(f.present()); err != nil {
			f.n.cfg.Logger.Warn("cannot announce addresses to the neighbours", "addrs", f.present(), "err", err)
		}
	}
	if f.recaller.returned {
		f.recaller.returned = false
		f.mover.want(ctx, nil) // so that all are moved again
		f.mover.want(ctx, f.present())
	}
}

// rivalled reports whether another host says that it answers for this one, or for one that this host
// has taken over.
func (f *failover) rivalled(members []loadinfo.Member) bool {
	ours := []loadinfo.HostID{loadinfo.HashHost(f.n.cfg.ID)}
	for id := range f.takeovers {
		ours = append(ours, loadinfo.HashHost(id))
	}
	return slices.ContainsFunc(members, func(m loadinfo.Member) bool {
		claims := slices.ContainsFunc(m.Takeovers, func(id loadinfo.HostID) bool { return slices.Contains(ours, id) })
		return claims && !m.Local && !f.n.signs.missing(m.ID) && !f.n.signs.dead(m.ID)
	})
}

// holdUnknown holds packets of unknown connections until a later round releases them. If this process
// ends first, the hold ends by itself.
func (f *failover) holdUnknown() {
	f.holding = true
	addrs := f.settled()
	if f.own.dead() { // no peer's answer can come
		f.release(f.present())
		addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return !f.own.lost.has(a) })
	}
	f.hold(addrs, f.n.cfg.patience())
}

func (f *failover) hold(addrs []netip.Addr, d time.Duration) {
	if err := f.n.change(func(s *datapath.State) { s.Holds = withHolds(s.Holds, addrs, d) }); err != nil {
		f.n.cfg.Logger.Warn("cannot hold packets of unknown connections, so these may be reset", "err", err)
	}
}

// release lets the kernel refuse unknown connections again. It provokes the clients whose packets were
// held, since their next retransmission may be half a minute away.
func (f *failover) release(addrs []netip.Addr) {
	f.hold(addrs, 0)
	f.n.provoker.provoke(f.n.host.Datapath.Held(addrs))
}

// taken returns the addresses that this host has taken over.
func (f *failover) taken() (list []netip.Addr) {
	for _, t := range f.takeovers {
		list = append(list, t.addrs...)
	}
	return unique(list)
}

// accepted returns the addresses that this host has taken over, by the services that their owners offer
// there.
func (f *failover) accepted() map[loadinfo.ServiceID][]netip.Addr {
	offered := make(map[loadinfo.ServiceID][]netip.Addr)
	for _, t := range f.takeovers {
		for _, service := range t.owner.Services {
			for _, a := range t.addrs {
				if slices.Contains(service.Frontends, a) {
					offered[service.ID] = append(offered[service.ID], a)
				}
			}
		}
	}
	return offered
}

// takenFrontends returns a service's frontends on each host that this one has taken over.
func (f *failover) takenFrontends(service string) (lists [][]netip.Addr) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, t := range f.takeovers {
		if report := reportOf(&t.owner, service); report != nil {
			lists = append(lists, report.Frontends)
		}
	}
	return lists
}

// addrs returns all addresses at which this host answers.
func (f *failover) addrs() []netip.Addr { return append(f.n.current.Load().dialled(), f.taken()...) }

// present leaves out the addresses that this host has lost. It must not attract their packets.
func (f *failover) present() []netip.Addr {
	return slices.DeleteFunc(f.addrs(), f.own.lost.has)
}

// settled returns the addresses whose packets wait for no owner: this host's, and those of dead hosts.
func (f *failover) settled() []netip.Addr {
	list := f.n.current.Load().dialled()
	for _, t := range f.takeovers {
		if t.dead {
			list = append(list, t.addrs...)
		}
	}
	return list
}

// decide begins and ends takeovers.
func (f *failover) decide(ctx context.Context, c roster) {
	n := f.n
	if n.cfg.NoTakeover {
		return
	}
	for id := range f.takeovers {
		// The board forgets a host at once if it comes back with another ID.
		if !slices.ContainsFunc(c.members, func(m loadinfo.Member) bool { return m.ID == id }) {
			f.giveBack(ctx, id, false)
		}
	}
	for i := range c.members {
		m := &c.members[i]
		mine := f.takeovers[m.ID]
		heard := !n.late(m) || n.signs.backWithoutRouter(m.ID, holdPeriods*n.cfg.Period)
		switch want := !heard && f.chosen(m, c.members); {
		case mine == nil && want && n.signs.missing(m.ID) && !n.signs.cutOff():
			f.takeOver(ctx, m, c)
		case mine == nil:
		case !want:
			f.giveBack(ctx, m.ID, heard)
		case mine.dead:
		case n.signs.dead(m.ID) && f.recaller.answeredSince(c, mine.since):
			mine.dead = true
			f.release(mine.addrs)
		default:
			f.hold(mine.addrs, deadPeriods*n.cfg.Period)
		}
	}
}

// chosen reports whether this host is the one to take over from another.
func (f *failover) chosen(m *loadinfo.Member, members []loadinfo.Member) bool {
	n, id, before := f.n, loadinfo.HashHost(m.ID), 0
	self := f.takeovers[m.ID] != nil
	for i := range members {
		o := &members[i]
		if o.Local || n.signs.missing(o.ID) || !f.neighbours(m, o) {
			continue
		}
		running := o.Age < turnPeriods*max(o.Period, n.cfg.Period) // only a router answers for others
		switch has, first := running && slices.Contains(o.Takeovers, id), rank(m.ID, o.ID) > rank(m.ID, n.cfg.ID); {
		case has && (first || !self): // the host that has the addresses keeps them; if two do, rank decides
			return false
		case first && !n.late(o):
			before++
		}
	}
	turn := time.Duration(before*turnPeriods) * max(m.Period, n.cfg.Period)
	return self || n.signs.silence(m) > cadence.LateAfter(max(m.Period, n.cfg.Period))+turn
}

// rank orders the hosts that may take over from another. All hosts agree on the order, and it differs
// for each missing host (rendezvous hashing, Thaler and Ravishankar 1998).
func rank(missing, host string) uint64 {
	return siphash.Sum64(siphash.Key{}, []byte(missing+"\x00"+host))
}

// neighbours reports whether another host shares one of this host's networks with a missing one.
func (f *failover) neighbours(missing, host *loadinfo.Member) bool {
	return slices.ContainsFunc(missing.Dialled, func(a netip.Addr) bool {
		network := f.n.host.Network.Network(a)
		return f.n.cfg.Move != nil || network.Contains(host.Node.Addr()) || slices.ContainsFunc(host.Dialled, network.Contains)
	})
}

// takeOver makes this host answer at the addresses of a missing one. The order matters: it holds
// packets and recalls connections before it attracts them.
func (f *failover) takeOver(ctx context.Context, m *loadinfo.Member, c roster) {
	n, link, all := f.n, f.n.host.Network, f.mayTake(m, c.members)
	addrs := vacant(ctx, link, all)
	// A host that has lost its node address is missing, even if it keeps others.
	lostNode := slices.Contains(addrs, m.Node.Addr()) && link.Network(m.Node.Addr()).IsValid()
	if len(addrs) < len(all) && !lostNode {
		n.signs.heard(m.ID, time.Now()) // its kernel is there, though nothing else gets through
		return
	}
	// The limit on moves does not apply to a host that stays away, or all connections at its addresses would end.
	if len(addrs) == 0 || !f.countMove(m.ID) && m.Age < holdPeriods*n.cfg.Period {
		return
	}
	now := time.Now()
	f.set(m.ID, &takeover{addrs: addrs, owner: *m, since: now})
	if err := n.accept(f.accepted()); err != nil {
		n.cfg.Logger.Error("cannot accept packets for the addresses of a missing host", "host", m.ID, "err", err)
		f.set(m.ID, nil)
		return
	}
	f.hold(addrs, deadPeriods*n.cfg.Period)
	f.recaller.doubt = now
	f.recaller.recall(ctx, c, f.addrs()) // later rounds repeat queries that fail
	f.answer(ctx)
	n.cfg.Logger.Warn("a host is missing: this one answers at its addresses", "event", "address-taken", "host", m.ID, "addrs", addrs,
		"silent", (m.Age + time.Since(c.at)).Round(time.Millisecond))
}

// vacant returns the addresses at which no neighbour answers. It asks for all at once, since each of
// those takes a timeout.
func vacant(ctx context.Context, link network.Facts, addrs []netip.Addr) []netip.Addr {
	list := make([]netip.Addr, len(addrs))
	var asking sync.WaitGroup
	for i, a := range addrs {
		asking.Go(func() {
			if !link.Taken(ctx, a) {
				list[i] = a
			}
		})
	}
	asking.Wait()
	return slices.DeleteFunc(list, func(a netip.Addr) bool { return !a.IsValid() })
}

// mayTake returns the addresses of a missing host that this one may take over. No other host may have
// them, and without a key the configuration must name them.
func (f *failover) mayTake(m *loadinfo.Member, members []loadinfo.Member) (list []netip.Addr) {
	n, s := f.n, f.n.current.Load()
	missing := map[string]loadinfo.Member{m.ID: *m}
	if err := s.limitAliases(n.host.Network, missing); err != nil {
		n.cfg.Logger.Error("cannot find out which addresses of a missing host may be taken over", "host", m.ID, "err", err)
		return nil
	}
	for _, a := range missing[m.ID].Dialled {
		shared := slices.ContainsFunc(members, func(o loadinfo.Member) bool {
			return o.ID != m.ID && (o.Node.Addr() == a || slices.Contains(o.Dialled, a))
		})
		by := a
		if subnet.Is(a) {
			by = m.Node.Addr() // a prefix is routed to its host
		}
		here := n.cfg.Move != nil || n.host.Network.Network(by).IsValid()
		if !shared && here && (len(s.Keys) > 0 || len(s.AliasPrefixes) > 0) {
			list = append(list, a)
		}
	}
	return list
}

// countMove counts a move of a host's addresses. It fails if there were too many recently.
func (f *failover) countMove(id string) bool {
	old := func(t time.Time) bool { return time.Since(t) > movesTime }
	maps.DeleteFunc(f.moves, func(_ string, at []time.Time) bool { return old(at[len(at)-1]) })
	f.moves[id] = slices.DeleteFunc(f.moves[id], old)
	if len(f.moves[id]) >= maxMoves {
		return false
	}
	f.moves[id] = append(f.moves[id], time.Now())
	return true
}

// giveBack ends a takeover. Some packets still arrive here until the neighbours have heard the owner.
// New connections among them are served here, as if the owner had handed them over. The rest is held.
func (f *failover) giveBack(ctx context.Context, id string, back bool) {
	f.holdUnknown()
	f.set(id, nil)
	f.answer(ctx)
	if err := f.n.accept(f.accepted()); err != nil {
		f.n.cfg.Logger.Error("cannot stop accepting packets for the addresses of another host", "host", id, "err", err)
	}
	f.n.cfg.Logger.Info("this host no longer answers at the addresses of another", "event", "address-returned", "host", id, "back", back)
}

// set records a takeover, or its end if t is nil.
func (f *failover) set(id string, t *takeover) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.takeovers[id] = t; t == nil {
		delete(f.takeovers, id)
	}
}

// answer attracts packets for the addresses that this host has taken over, and says so in its reports.
func (f *failover) answer(ctx context.Context) {
	f.n.board.SetTakeovers(f.hosts())
	if err := f.n.host.Network.Answer(f.taken()); err != nil {
		f.n.cfg.Logger.Error("cannot answer at the addresses of missing hosts", "err", err)
	}
	f.mover.want(ctx, f.present())
}

// hosts returns the IDs of the hosts that this one has taken over from.
func (f *failover) hosts() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Sorted(maps.Keys(f.takeovers))
}

// represented reports whether any host answers at the addresses of another. That includes a host that
// is silent by now: it may still answer, or else another one takes over from it.
func (f *failover) represented(id string, members []loadinfo.Member) bool {
	return slices.ContainsFunc(members, func(o loadinfo.Member) bool {
		return !f.n.signs.dead(o.ID) && slices.Contains(o.Takeovers, loadinfo.HashHost(id))
	})
}

// describe fills in Takeovers, Lost and Mute of a status that has its Members.
func (f *failover) describe(s *Status) {
	f.mu.Lock()
	defer f.mu.Unlock()
	mute := append(f.recaller.muteHosts(), f.n.claims.muteHosts()...)
	slices.Sort(mute)
	s.Lost, s.Mute = f.own.wanted(), slices.Compact(mute)
	for _, missing := range s.Members {
		id := loadinfo.HashHost(missing.ID)
		for i := range s.Members {
			by := &s.Members[i]
			if !slices.Contains(by.Takeovers, id) || f.n.late(by) {
				continue
			}
			t := Takeover{Host: missing.ID, By: by.ID, Why: fmt.Sprintf("silent for %v", missing.Age.Round(time.Second))}
			if f.n.signs.dead(missing.ID) {
				t.Why = "dead: " + t.Why
			}
			if mine := f.takeovers[missing.ID]; by.Local && mine != nil {
				t.Addrs, t.Since = mine.addrs, mine.since
			}
			s.Takeovers = append(s.Takeovers, t)
		}
	}
}
