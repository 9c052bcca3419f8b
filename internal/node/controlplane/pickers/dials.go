package pickers

import (
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/dialer"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// The dialer has pickers of its own, since its connections are not redirected. They need no path and no relay, and they
// do not pass through this host, so they may go to peers while the engine redirects nothing.

var (
	errUnknownService = errors.New("no host of the cluster has such a service")
	errJoining        = errors.New("the service has backups, and this host may not have heard its other hosts yet")
)

// planDials judges the hosts of a service that the program dials, and returns the dialer's plan.
func (u *rebuild) planDials(sp *spec.Spec, name string, snap *lb.Snapshot, members []reports.Member) *dialer.Plan {
	s, found := sp.FindService(name)
	if found {
		s.Policy = u.Deadlines.Of(name).Policy(setPrices(s.Policy, snap, u.routes, false))
	} else if s, found = spec.FindReported(name, members); found {
		setPrices(s.Policy, snap, u.routes, false)
		if u.facts.Joining && len(s.Backup) > 0 {
			return &dialer.Plan{IsPending: true, Err: errJoining}
		}
	} else {
		if !u.facts.Joining {
			u.Dialer.Forget(name)
		}
		return &dialer.Plan{Err: errUnknownService, IsPending: u.facts.Joining}
	}
	if s.Proto != dpr.TCP {
		return &dialer.Plan{Err: dialer.ErrNotTCP}
	}

	conns := u.Dialer.Service(name)
	snap.Memory = &conns.Memory
	snap.Taken = u.now.Sub(conns.Epoch)
	snap.Persistent = s.Persistence > 0
	facts := *u.facts
	facts.IsForDialer = true
	facts.NoRedirects = false
	outcome := u.DialJudge.Evaluate(s, snap, &facts, u.now)
	u.Notifier.Attach(name, snap) // This replaces the engine's choice of peers, which is the same or smaller.

	plan := &dialer.Plan{Snapshot: snap, Pick: u.buildPick(s.Policy, snap, sp.Addr, conns.Epoch)}
	u.Engine.Control().SetDialled(name, &conns.Local)
	u.addDialledHosts(plan, &s, &outcome, members)
	return plan
}

// buildPick builds a dialer's picker. If the policy panics, the connection stays here, and the engine's picker logs that.
func (b *Builder) buildPick(policy lb.Policy, snap *lb.Snapshot, self netip.Addr, epoch time.Time) (pick func(uint64, uint16) lb.Choice) {
	picker := policies.Stay{}.Build(snap)
	engine := b.Engine.Control()
	client := netip.AddrPortFrom(self, 0)
	clientHash := engine.Placement.Hash(dpr.TCP, dpr.FlowKey{Client: client, Frontend: client}).Client
	pick = func(conn uint64, port uint16) lb.Choice {
		defer func() { _ = recover() }()
		now := time.Now()
		engine.Load.Refresh(now)
		flow := lb.Flow{Conn: conn, Client: clientHash, Object: uint64(port), ClientAddr: client, Frontend: netip.AddrPortFrom(self, port)}
		return picker.Pick(flow, now.Sub(epoch))
	}
	defer func() { _ = recover() }()
	picker = policy.Build(snap)
	return pick
}

// addDialledHosts sets a plan's Hosts and IsPending.
func (u *rebuild) addDialledHosts(plan *dialer.Plan, s *spec.Service, o *checks.Outcome, members []reports.Member) {
	hasEligible := slices.ContainsFunc(o.Decisions, func(d eligibility.Decision) bool { return d.Eligible() })
	awaitsHost := u.facts.Joining || slices.ContainsFunc(o.Constraints.Hosts, control.Candidate.IsAwaited)
	plan.IsPending = awaitsHost && !hasEligible
	// As for an entry host's clients, any server is better than none, since a check may be wrong.
	failsOpen := !hasEligible && !awaitsHost && !s.RefuseIfNoneHealthy

	describe := func(m *reports.Member, report *reports.ServiceReport) dialer.Host {
		isUnreachable := slices.Contains(o.Constraints.Failing, m.ID)
		h := dialer.Host{ID: m.ID, IsLocal: m.Local, Addrs: listDialledAddrs(m, report, members), Ports: report.Ports}
		isMeantToServe := m.Local || report.Weight > 0
		h.IsLastResort = failsOpen && isMeantToServe && !isUnreachable
		hasClosed := report.Rules&reports.HasClosed != 0 && !failsOpen
		if hasClosed || isGivenUp(u.facts.Cluster.Peer(m.ID), s) {
			u.Dialer.Service(s.Name).CloseAt(m.ID)
		}
		if !m.Local {
			h.Count = u.Engine.Control().Dialled(m.ID, s.Name)
		}
		return h
	}
	for i, listed := range plan.Snapshot.Hosts {
		m := u.facts.Members[listed.ID]
		report := frontends.FindService(&m, s.Name)
		h := describe(&m, report)
		decision := &o.Decisions[i]
		h.Price = listed.Price
		h.IsEjected = decision.Eligible() && !listed.Eligible()
		mayServe := decision.Eligible() // A peer that drains or is stale may be a former primary.
		if m.Local {
			// A router that joins excludes its own host, but calls need not wait for that.
			isOnlyJoining := decision.Reason == eligibility.Joining && report.Healthy
			mayServe = !decision.Excluded || isOnlyJoining
		}
		h.IsLastResort = h.IsLastResort || mayServe
		if decision.NoFallback {
			h.IsLastResort = false
		}
		plan.Hosts = append(plan.Hosts, h)
	}
	for _, m := range members {
		isListed := slices.ContainsFunc(plan.Snapshot.Hosts, func(h lb.Host) bool { return h.ID == m.ID })
		if report := frontends.FindService(&m, s.Name); report != nil && !isListed { // Its server may work without its router.
			plan.Hosts = append(plan.Hosts, describe(&m, report))
		}
	}
}

// isGivenUp reports whether the engine resets its clients of a peer, which may be nil. But a machine that only lacks its
// router may be dead to the engine, while it serves the dialer's connections.
func isGivenUp(p *cluster.Peer, s *spec.Service) bool {
	if p == nil {
		return false
	}
	switch p.State {
	case cluster.Unreachable:
		return p.Unanswered && s.CloseIfUnhealthy
	case cluster.Dead:
		return p.Unanswered
	}
	return p.State == cluster.Left && !p.Final // It was forgotten. One that has said goodbye may still have its server.
}

// listDialledAddrs returns the addresses at which a host's server is dialled. Its node address comes first if that is a
// frontend, since peers surely reach it. A virtual address may lead to any host.
func listDialledAddrs(m *reports.Member, report *reports.ServiceReport, members []reports.Member) []netip.Addr {
	addrs := slices.DeleteFunc(slices.Clone(report.Frontends), func(a netip.Addr) bool {
		isAtOther := func(other reports.Member) bool { return other.ID != m.ID && frontends.PeerHas(&other, a) }
		isVirtual := !m.Local && slices.ContainsFunc(members, isAtOther)
		return a.IsUnspecified() || isVirtual
	})
	if node := m.Node.Addr(); len(addrs) == 0 || slices.Contains(addrs, node) {
		return slices.Insert(addrs, 0, node)
	}
	return addrs
}
