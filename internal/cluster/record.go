package cluster

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/loadinfo"
)

// A Record is what a router knows about a host, for its peers or for the next router. Those may never hear
// from the host, and still have to wait for its flows, answer for it, or leave its addresses alone.
type Record struct {
	ID          string         `json:"id"`
	Incarnation uint64         `json:"boot"`
	Node        netip.AddrPort `json:"node"`
	Frontends   []netip.Addr   `json:"dialled"`
	// Offers are the host's services.
	Offers []Offer `json:"offers"`
	// Pinned says that the flows that the host serves for others outlive its router.
	Pinned bool  `json:"pinned"`
	State  State `json:"state"`
	// Heard, Seen and Retired are the times since its last report, since its last sign of life and, if it has
	// Left, since then. Hosts share no clock.
	Heard   time.Duration `json:"heard"`
	Seen    time.Duration `json:"seen"`
	Retired time.Duration `json:"retired,omitzero"`
	// GivenUp says that it was declared dead, Died ago, and has not reported since, whatever its State is by now.
	GivenUp bool          `json:"given_up,omitzero"`
	Died    time.Duration `json:"died,omitzero"`
	// Covered and Taken matter only to the next router. Taken lists the addresses that this host has taken over.
	Covered bool         `json:"covered,omitzero"`
	Taken   []netip.Addr `json:"taken,omitempty"`
}

// An Offer lists the addresses at which a host offers a service; see loadinfo.ServiceReport.
type Offer struct {
	Service   loadinfo.ServiceID `json:"service"`
	Frontends []netip.Addr       `json:"frontends"`
}

// Records returns the records of all peers as of a time, for an [Inherit] event.
func (o *Output) Records(now time.Time) []Record {
	list := make([]Record, len(o.Peers))
	for i := range o.Peers {
		list[i] = o.Peers[i].record(now)
	}
	return list
}

// Hearsay returns the records that a [Sync] carries in both directions: those of the peers that do not
// speak for themselves.
func (o *Output) Hearsay(now time.Time) (list []Record) {
	for i := range o.Peers {
		if p := &o.Peers[i]; p.State != Alive || !p.retired.IsZero() {
			list = append(list, p.record(now))
		}
	}
	return list
}

func (p *Peer) record(now time.Time) Record {
	r := Record{
		ID: p.ID, Incarnation: p.Incarnation, Node: p.Node, Frontends: p.Frontends, Pinned: p.pinned, State: p.State,
		Heard: now.Sub(p.Heard), Seen: now.Sub(p.seen), Covered: p.Covered, Taken: p.Takeover.Addrs,
	}
	if !p.died.IsZero() {
		r.GivenUp, r.Died = true, now.Sub(p.died)
	}
	if !p.retired.IsZero() {
		r.State, r.Retired = Left, now.Sub(p.retired)
	}
	for i := range p.Services {
		r.Offers = append(r.Offers, Offer{p.Services[i].ID, p.Services[i].Frontends})
	}
	return r
}

// Age makes a record older, as it has to be after it was stored.
func (r *Record) Age(by time.Duration) {
	by = max(by, 0) // the clock may have been set back
	r.Heard, r.Seen, r.Died, r.Retired = r.Heard+by, r.Seen+by, r.Died+by, r.Retired+by
}

// isValid reports whether a report could say what the record says.
func (r *Record) isValid() bool {
	isOdd := func(a netip.Addr) bool { return !a.IsValid() || a.Zone() != "" }
	switch {
	case !loadinfo.ValidID(r.ID), r.State > Left, min(r.Heard, r.Seen, r.Died, r.Retired) < 0:
		return false
	case isOdd(r.Node.Addr()), len(r.Frontends) > loadinfo.MaxFrontends, slices.ContainsFunc(r.Frontends, isOdd):
		return false
	}
	return len(r.Offers) <= loadinfo.MaxServices && !slices.ContainsFunc(r.Offers, func(o Offer) bool {
		return len(o.Frontends) > loadinfo.MaxFrontends || slices.ContainsFunc(o.Frontends, isOdd)
	})
}

// member returns the host as one that gets no new connections.
func (r *Record) member() *loadinfo.Member {
	m := &loadinfo.Member{ID: r.ID, Incarnation: r.Incarnation, Node: r.Node, Frontends: r.Frontends, State: loadinfo.Down, Resources: loadinfo.Unknown}
	for _, o := range r.Offers {
		m.Services = append(m.Services, loadinfo.ServiceReport{ID: o.Service, Frontends: o.Frontends})
	}
	return m
}

// mergeRecords takes what is news. It never makes a known host dead: only this host's own pings do.
func (m *Machine) mergeRecords(e *Event) {
	// The records were made between Sent and now. A delay must not make a report seem later than a retirement.
	made, inherited := m.now, e.Kind == Inherit
	if !e.Sent.IsZero() && e.Sent.Before(made) {
		made = e.Sent
	}
	made = m.earliestArrival(made)
	for i := range e.Records {
		r := &e.Records[i]
		if !r.isValid() || r.ID == m.cfg.ID || r.Node == m.cfg.Node || !inherited && !m.cfg.Admits(r.Node) {
			continue
		}
		p, heard := m.findPeer(r.ID), made.Add(-r.Heard)
		switch {
		case p != nil && (p.timely || !m.isNews(p, heard)):
		case m.anyPeer(func(o *peer) bool { return o != p && o.Node == r.Node }):
			continue // the machine has another name now
		case p != nil: // it was back while this host was cut off
			p.Member, p.pinned, p.reporting, p.detector, m.out.Save = r.member(), r.Pinned, false, detector{}, true
			m.noteReport(p, heard)
			p.seen = latest(p.seen, m.now.Add(-r.Seen))
		case len(m.peers) >= m.cfg.MaxPeers, r.State == Left && r.Retired > m.retention():
			continue
		default:
			p = m.addRecord(r, heard, inherited)
		}
		// A much later retirement means that it has joined and left again, unnoticed.
		if at := m.now.Add(-r.Retired); r.State == Left && (p.retired.IsZero() || at.Sub(p.retired) > m.cfg.Patience) {
			m.retire(p, at)
		}
		if r.GivenUp {
			p.died = latest(p.died, m.now.Add(-r.Died))
		}
	}
}

// isNews reports whether a report that another host has heard changes what is known of a peer. Small differences
// do not, or the time would creep forward as hosts pass it on.
func (m *Machine) isNews(p *peer, heard time.Time) bool {
	isLater := func(t time.Time) bool { return !t.IsZero() && heard.Sub(t) > cadence.LateAfter(m.periodOf(p)) }
	return isLater(p.heard) || isLater(p.retired)
}

// addRecord adds a host that this router has never heard from.
func (m *Machine) addRecord(r *Record, heard time.Time, inherited bool) *peer {
	p := m.addPeer(r.member())
	p.pinned, p.heard, p.seen = r.Pinned, heard, m.now.Add(-r.Seen)
	p.detector.dead = r.State == Dead
	p.inherited = inherited && r.State < Dead
	if inherited && r.Covered {
		p.covered = m.now
	}
	if inherited && len(r.Taken) > 0 {
		p.takeover.Takeover = Takeover{Inherited, r.Taken, m.now}
	}
	return p
}
