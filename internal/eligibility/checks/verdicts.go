package checks

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
)

// An Outcome says which hosts may get the new connections of a service.
type Outcome struct {
	// Verdicts has one for each host of the snapshot, and LocalEligible repeats that of this host.
	Verdicts      []eligibility.Verdict
	LocalEligible bool
	// Constraints are for the engine, and Exclusions for an operator.
	Constraints choice.Constraints
	Exclusions  []Exclusion
	// ConnStats is for this host's reports. It is nil if there is nothing new.
	ConnStats *reports.ConnStats
}

// DistrustedCounts says for each host of the snapshot whether its own count of connections must not attract more.
func (o *Outcome) DistrustedCounts() []bool {
	distrusted := make([]bool, len(o.Verdicts))
	for i := range o.Verdicts {
		distrusted[i] = o.Verdicts[i].MinConns > 0
	}
	return distrusted
}

// Evaluate judges the hosts of a service, and marks in the snapshot those that policies must avoid.
func (j *Judge) Evaluate(s ServiceConfig, snap *lb.Snapshot, f *Facts, now time.Time) (o Outcome) {
	j.mu.Lock()
	defer j.mu.Unlock()
	hosts, history := f.gatherEvidence(&s, snap), j.historyOf(s.Name)
	doubted := j.addHandshakes(s.Name, hosts)
	o.ConnStats = j.addOutliers(s.Name, hosts, now)
	// The missing hosts come last. They matter only to the clients that wait for them.
	hosts = append(hosts, f.gatherMissing(&s, snap, history.candidates)...)
	verdicts := eligibility.Evaluate(hosts, s.Proto == dpr.UDP)
	if !f.NoRedirects {
		history.outages.AwaitPrimaries(hosts, verdicts, now)
	}
	o.Verdicts = verdicts[:len(snap.Hosts)]
	o.Exclusions, o.Constraints = listExclusions(s.Name, snap, o.Verdicts), f.applyVerdicts(snap, o.Verdicts)
	o.Constraints.Direct = s.Direct
	for i := range f.Cluster.Peers {
		o.Constraints.TakenOver = append(o.Constraints.TakenOver, f.Cluster.Peers[i].Takeover.Addrs...)
	}
	if i := slices.IndexFunc(hosts, func(h eligibility.Host) bool { return h.Local }); i >= 0 {
		o.LocalEligible = o.Verdicts[i].Eligible()
		o.Constraints.PeersAreDirect = !s.BalancePeers && hosts[i].ServesPeers()
	}
	o.Constraints.Doubted, o.Constraints.RelayedClients = doubted, f.findGuestNetworks(&s)
	if s.Persistence > 0 || s.Strict || len(s.Backup) > 0 {
		o.Constraints.Persistence = s.Persistence
		f.addCandidates(&o, hosts, history.outages.Evaluate(hosts, verdicts, now))
	}
	history.candidates = o.Constraints.Hosts
	return o
}

// addCandidates adds the constraints that persistence, backups and refusals need.
func (f *Facts) addCandidates(o *Outcome, hosts []eligibility.Host, verdicts []eligibility.PersistenceVerdict) {
	for i, verdict := range verdicts {
		c := choice.Candidate{Hash: uint32(reports.HashHost(hosts[i].ID)), Usable: verdict.Usable, Awaited: verdict.ReturnsSoon}
		switch {
		case hosts[i].Local:
			o.Constraints.LocalExcluded = o.Verdicts[i].NoFallback
		case f.NoRedirects:
			continue
		default:
			c.ID = hosts[i].ID
		}
		o.Constraints.Hosts = append(o.Constraints.Hosts, c)
	}
}

// applyVerdicts marks the hosts of a snapshot, and returns the constraints that a snapshot cannot express.
func (f *Facts) applyVerdicts(snap *lb.Snapshot, verdicts []eligibility.Verdict) choice.Constraints {
	var failing []string
	unserved := make(map[string][]netip.Addr)
	snap.Excluded = make(map[string]string)
	for i := range verdicts {
		h, v := &snap.Hosts[i], &verdicts[i]
		h.Flags &^= lb.Unhealthy
		h.Conns = max(h.Conns, v.MinConns)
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
			failing = append(failing, "")
		case v.Failing:
			failing = append(failing, h.ID)
		}
	}
	ejected, stalled := listPathsToTry(snap, verdicts, eligibility.NoHandshake), listPathsToTry(snap, verdicts, eligibility.NoCompletion)
	if f.NoRedirects { // not even what is refused here
		ejected, stalled = nil, nil
		for i := range snap.Hosts {
			if !snap.Hosts[i].IsLocal() {
				snap.Hosts[i].Flags |= lb.Draining
			}
		}
	}
	return choice.Constraints{Failing: failing, UnservedFrontends: unserved, Ejected: ejected, Stalled: stalled}
}

// listExclusions returns the verdicts that explain to an operator why a host gets no connections.
func listExclusions(service string, snap *lb.Snapshot, verdicts []eligibility.Verdict) (list []Exclusion) {
	for i := range verdicts {
		v, first := &verdicts[i], len(list)
		parts := []eligibility.Unserved{{Cause: v.Cause}}
		if v.Eligible() { // nobody dials an address that this host lacks
			parts = slices.DeleteFunc(slices.Clone(v.Unserved), func(u eligibility.Unserved) bool { return u.Frontend.IsUnspecified() })
		}
		for _, u := range parts {
			x := Exclusion{Service: service, Host: snap.Hosts[i].ID, Frontend: u.Frontend, Reason: string(u.Reason), Why: u.Why, Fault: u.Reason.IsFault()}
			if !slices.Contains(list[first:], x) { // two unreachable hosts may have had the same address
				list = append(list, x)
			}
		}
	}
	return list
}

// listPathsToTry returns the paths that would get connections but for a reason that only a trial can end.
func listPathsToTry(snap *lb.Snapshot, verdicts []eligibility.Verdict, reason eligibility.Reason) (list []choice.PathID) {
	for i := range verdicts {
		for _, u := range verdicts[i].Unserved {
			if u.Reason == reason && slices.Contains([]eligibility.Reason{eligibility.None, eligibility.NoHandshake, eligibility.NoCompletion}, verdicts[i].Reason) {
				list = append(list, choice.PathID{Host: snap.Hosts[i].ID, Frontend: u.Frontend})
			}
		}
	}
	return list
}
