package checks

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/lb"
)

// An Outcome says which hosts may get the new connections of a service.
type Outcome struct {
	// Decisions has a decision for each host of the snapshot, in the same order.
	Decisions []eligibility.Decision
	// HasEligiblePeer says that some peer may get new flows. HasProbedPeer says that at least one eligible peer has no
	// path that still awaits its first probe result.
	HasEligiblePeer, HasProbedPeer bool
	// ServesAlone says that this host is eligible, and has peers, none of which is meant to get new clients.
	ServesAlone bool
	// OnlyServedHere lists this host's frontends that no eligible peer can serve. It is empty if no peer is eligible.
	OnlyServedHere []netip.Addr
	// LonePort is the first port of the service that no eligible peer has. It is 0 if there is none, or no such peer.
	LonePort uint16
	// NeedsRouter says that this host must not simply serve all new flows itself, as it does while no router runs. For
	// example, it drains, or some clients may be bound to a peer.
	NeedsRouter bool
	// Wait says how long new flows wait for the next router if NeedsRouter is set.
	Wait Wait
	// MustRelease says for each host of the snapshot whether the UDP flows that its server has never answered should
	// move to other hosts. The reason is that the host drains, that probes find no path to it, or that it seems to
	// answer nobody.
	MustRelease []bool
	// HasMovableFlows says that the service uses UDP, and has neither persistence nor QUIC. Only then can the policy
	// place a flow anew, since a bound client's flow would return to the same host.
	HasMovableFlows bool
	// Constraints are for the engine, and Exclusions for an operator.
	Constraints control.Constraints
	Exclusions  []Exclusion
}

// Evaluate judges the hosts of a service, and marks in the snapshot those that policies must avoid.
func (j *Judge) Evaluate(s spec.Service, snap *lb.Snapshot, f *Facts, now time.Time) Outcome {
	j.mu.Lock()
	defer j.mu.Unlock()
	history := j.historyOf(s.Name)
	hosts := f.gatherEvidence(&s, snap)
	j.forgetExplainedGuesses(s.Name, hosts)
	j.addHandshakes(s.Name, hosts)
	history.cutoffs.Measure(hosts, now)
	if self := snap.Self(); self >= 0 {
		history.outliers.CompareWith(&hosts[self], hosts, now)
	}
	// The missing hosts come last. They matter only to the clients that wait for them.
	hosts = append(hosts, f.gatherMissing(&s, snap, history.candidates)...)
	o := f.decide(&s, snap, hosts, &history.outages, now)
	history.candidates = o.Constraints.Hosts
	return o
}

// decide is Evaluate, once the evidence about the hosts is gathered.
func (f *Facts) decide(s *spec.Service, snap *lb.Snapshot, hosts []eligibility.Host, outages *eligibility.Outages, now time.Time) (o Outcome) {
	decisions := eligibility.Evaluate(hosts, s.Proto == dpr.UDP)
	if !f.NoRedirects {
		outages.HoldBackBackups(hosts, decisions, now)
	}
	o.Decisions = decisions[:len(snap.Hosts)]
	for i := range o.Decisions {
		o.MustRelease = append(o.MustRelease, o.Decisions[i].ReleasesUnreplied)
	}
	o.HasMovableFlows = s.Proto == dpr.UDP && !bindsClients(s)
	o.Exclusions = listExclusions(s.Name, snap, o.Decisions)
	if s.RefuseIfNoneHealthy && eligibility.AnyPasses(hosts) {
		excuseFailedChecks(o.Exclusions)
	}
	o.Constraints = applyDecisions(snap, o.Decisions)
	o.Constraints.Failing = f.addUnreachable(o.Constraints.Failing)
	if !f.NoRedirects { // An ejected peer gives up its unanswered UDP flows, which could then only come to this host.
		o.applyEjections(s, snap, eligibility.HeedGuesses(hosts, decisions))
	}
	o.Constraints.NoRedirects = f.NoRedirects
	o.Constraints.Direct = s.Direct
	for i := range f.Cluster.Peers {
		o.Constraints.TakenOver = append(o.Constraints.TakenOver, f.Cluster.Peers[i].Takeover.Addrs...)
		o.Constraints.HandedBack = append(o.Constraints.HandedBack, f.Cluster.Peers[i].HandedBack...)
	}
	o.Constraints.PeersAreDirect = !s.BalancePeers
	o.Constraints.PeerPorts = f.findPeerPorts(s.Name)
	o.Constraints.Insiders = f.findInsiders()
	o.Constraints.RelayedClients = f.findGuestNetworks(s)
	prospects := outages.Evaluate(hosts, decisions, now)
	o.Constraints.Persistence = s.Persistence
	o.Constraints.QUIC = s.QUIC
	o.Constraints.MaxConnections = s.MaxConnections
	needsCandidates := bindsClients(s) || s.RefuseIfNoneHealthy || len(s.Backup) > 0
	if needsCandidates {
		o.addCandidates(hosts, prospects)
	}
	o.findEligiblePeer(hosts)
	o.findLonePort(s, hosts)
	o.ServesAlone = servesAlone(hosts, decisions)
	wouldRedirect := !f.NoRedirects && eligibility.MustRedirect(hosts, decisions, prospects, bindsClients(s))
	o.NeedsRouter = wouldRedirect || o.Constraints.LocalExcluded || s.MaxConnections > 0
	if self := snap.Self(); self >= 0 {
		o.Wait = f.chooseWait(s, &hosts[self], &decisions[self])
	}
	return o
}

// bindsClients reports whether the service's new flows follow the earlier ones of their clients.
func bindsClients(s *spec.Service) bool { return s.Persistence > 0 || s.QUIC }

func (o *Outcome) findEligiblePeer(hosts []eligibility.Host) {
	for i := range o.Decisions {
		if v := &o.Decisions[i]; !hosts[i].Local && v.Eligible() {
			var unserved []netip.Addr // by this peer and all before it
			for _, u := range v.Unserved {
				if u.Frontend.IsUnspecified() {
					continue // This host lacks the address, so no client comes by it.
				}
				if !o.HasEligiblePeer || slices.Contains(o.OnlyServedHere, u.Frontend) {
					unserved = append(unserved, u.Frontend)
				}
			}
			o.OnlyServedHere = unserved
			o.HasEligiblePeer = true
			o.HasProbedPeer = o.HasProbedPeer || !v.HasUnprobedPath()
		}
	}
}

func servesAlone(hosts []eligibility.Host, decisions []eligibility.Decision) bool {
	standAside := []eligibility.Reason{eligibility.Draining, eligibility.NoWeight, eligibility.Backup}
	for i := range hosts {
		isAsMeant := decisions[i].Eligible()
		if !hosts[i].Local {
			isAsMeant = !hosts[i].Stopped && slices.Contains(standAside, decisions[i].Reason) // A router that stops drains, too.
		}
		if !isAsMeant {
			return false
		}
	}
	return len(hosts) > 1
}

func (o *Outcome) findLonePort(s *spec.Service, hosts []eligibility.Host) {
	var offered [][2]uint16
	for i := range o.Decisions {
		if hosts[i].Local || !o.Decisions[i].Eligible() {
			continue
		}
		ports := o.Constraints.PeerPorts[hosts[i].ID]
		if len(ports) == 0 { // They are unknown, so the peer gets all.
			return
		}
		offered = append(offered, ports...)
	}
	slices.SortFunc(offered, func(a, b [2]uint16) int { return cmp.Compare(a[0], b[0]) })
	for _, own := range s.Ports {
		next := int(own.First) // the first that is not known to be offered
		for _, r := range offered {
			if int(r[0]) <= next {
				next = max(next, int(r[1])+1)
			}
		}
		if o.HasEligiblePeer && next <= int(own.Last) {
			o.LonePort = uint16(next)
			return
		}
	}
}

// addCandidates lists in o.Constraints.Hosts each host's availability for bound clients, and sets LocalExcluded.
// Services with persistence, QUIC, backups or a strict check need the list.
func (o *Outcome) addCandidates(hosts []eligibility.Host, decisions []eligibility.PersistenceDecision) {
	for i, decision := range decisions {
		c := control.Candidate{
			Hash:         uint32(reports.HashHost(hosts[i].ID)),
			Availability: decision.Availability,
			IsCutOff:     decision.IsCutOff,
		}
		if hosts[i].Local {
			o.Constraints.LocalExcluded = o.Decisions[i].NoFallback
		} else {
			c.ID = hosts[i].ID
		}
		o.Constraints.Hosts = append(o.Constraints.Hosts, c)
	}
}

// applyDecisions writes the decisions into a snapshot: it sets lb.Unhealthy on exactly the hosts whose decisions are
// Excluded, and lists the causes in snap.Excluded. It returns what a snapshot cannot express: the hosts whose UDP flows
// must move, and the frontends that each peer cannot serve.
func applyDecisions(snap *lb.Snapshot, decisions []eligibility.Decision) control.Constraints {
	var failing []string
	unserved := make(map[string][]netip.Addr)
	snap.Excluded = make(map[string]string)
	for i := range decisions {
		h := &snap.Hosts[i]
		v := &decisions[i]
		h.Flags &^= lb.Unhealthy
		if !v.Eligible() {
			snap.Excluded[h.ID] = v.Why
		}
		if v.Excluded {
			h.Flags |= lb.Unhealthy
		}
		for _, u := range v.Unserved {
			unserved[h.ID] = append(unserved[h.ID], u.Frontend)
		}
		switch {
		case v.Failing && h.IsLocal():
			failing = append(failing, "") // the engine knows this host by the empty ID
		case v.Failing:
			failing = append(failing, h.ID)
		}
	}
	return control.Constraints{Failing: failing, UnservedFrontends: unserved}
}

// addUnreachable adds the unreachable peers to a list of IDs. They may still have UDP flows and TCP handshakes, even when
// they have left the snapshot and get no decision.
func (f *Facts) addUnreachable(ids []string) []string {
	for i := range f.Cluster.Peers {
		p := &f.Cluster.Peers[i]
		if isUnreachable(p) && !slices.Contains(ids, p.ID) {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// applyEjections applies the result of eligibility.HeedGuesses: it adds the ejected paths to the engine's constraints
// and to the exclusions, and sets MustRelease for a host that seems to answer nobody. A host all of whose usable paths
// are ejected is also marked as unhealthy in the snapshot.
func (o *Outcome) applyEjections(s *spec.Service, snap *lb.Snapshot, avoidances []eligibility.Avoidance) {
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		a := &avoidances[i]
		o.Constraints.Ejections = append(o.Constraints.Ejections, a.Ejections...)
		if o.HasMovableFlows && a.ReleasesUnreplied {
			o.MustRelease[i] = true
		}
		if !a.IsTotal {
			o.Exclusions = appendExclusions(o.Exclusions, s.Name, h.ID, a.Ejected)
			continue
		}
		cause := a.Ejected[0].Cause
		o.Exclusions = appendExclusions(o.Exclusions, s.Name, h.ID, []eligibility.Unserved{{Cause: cause}})
		h.Flags |= lb.Unhealthy
		snap.Excluded[h.ID] = cause.Why
	}
}

// listExclusions turns the decisions into exclusions for an operator: one for each host that is not eligible, and one
// for each frontend that an eligible host cannot serve.
func listExclusions(service string, snap *lb.Snapshot, decisions []eligibility.Decision) (list []Exclusion) {
	for i := range decisions {
		v := &decisions[i]
		parts := v.Unserved
		if !v.Eligible() {
			parts = []eligibility.Unserved{{Cause: v.Cause}}
		}
		list = appendExclusions(list, service, snap.Hosts[i].ID, parts)
	}
	return list
}

// excuseFailedChecks clears Fault in the exclusions of unhealthy hosts. It is for a check that asks for a role, such as a
// database's primary, which most hosts are meant to fail.
func excuseFailedChecks(list []Exclusion) {
	for i := range list {
		if list[i].Reason == string(eligibility.Unhealthy) {
			list[i].Fault = false
		}
	}
}

// appendExclusions appends an exclusion of one host for each element of parts. An element with a zero Frontend stands
// for the whole host. Duplicates are left out, and so are the frontends that this host lacks.
func appendExclusions(list []Exclusion, service, host string, parts []eligibility.Unserved) []Exclusion {
	first := len(list)
	for _, u := range parts {
		x := Exclusion{Service: service, Host: host, Frontend: u.Frontend, Reason: string(u.Reason), Why: u.Why, Fault: u.Reason.IsFault()}
		isDialled := !u.Frontend.IsUnspecified()       // nobody dials an address that this host lacks
		isRepeated := slices.Contains(list[first:], x) // two unreachable hosts may have had the same address
		if isDialled && !isRepeated {
			list = append(list, x)
		}
	}
	return list
}
