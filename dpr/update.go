package dpr

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/lb"
)

// A roster is what Update has been told. Its lock comes before all others of the engine, and no packet waits for it.
type roster struct {
	mu    sync.Mutex
	hosts map[string][]lb.Host // by service
	// wanted is what follows from hosts, and peers the same with IDs. The devices have them if isApplied is set.
	wanted, peers []Peer
	isApplied     bool
	tellDevices   func([]Peer) error // nil unless a Router runs
}

// Update tells the engine which hosts offer a service, and how loaded they are now. The service's Policy chooses
// among them. The method Watch of loadinfo.Cluster yields such snapshots. The engine keeps hosts.Hosts, which
// must not be changed afterwards.
//
// This host is the one with the flag lb.Local.
// All others are peers, and flows that were dialled at their Frontends are served here. A peer gets a flow only if
// this host's Frontends have the address that was dialled, and the peer's are empty or have a counterpart;
// see lb.Host.Frontends. A host that is in no service's snapshot any more is gone, and the
// clients of its flows are reset. To merely keep new flows away from a host, give it a flag.
//
// If the peers have changed, Update waits until the devices of a running [Router] know them. If a device fails, the
// policy keeps its last snapshot, and the next call tries again. If the policy panics or names no host of the snapshot,
// the flow is served here, and this or the next call returns an error.
func (e *Engine) Update(service string, hosts *lb.Snapshot, now time.Time) error {
	r := &e.roster
	r.mu.Lock()
	defer r.mu.Unlock()
	e.mu.Lock()
	services := e.services
	e.mu.Unlock()
	i := slices.IndexFunc(services, func(s Service) bool { return s.Name == service })
	if i < 0 {
		return fmt.Errorf("dpr: there is no service %q", service)
	}
	if err := validateSnapshot(service, services[i].Policy, hosts); err != nil {
		return err
	}
	own := make(map[string][]netip.Addr)
	for _, s := range services {
		for _, a := range s.Addrs {
			if !slices.Contains(own[s.Name], a.Unmap()) {
				own[s.Name] = append(own[s.Name], a.Unmap())
			}
		}
	}
	next := map[string][]lb.Host{}
	for name := range own {
		next[name] = r.hosts[name]
	}
	next[service] = hosts.Hosts
	if wanted := e.describePeers(next, own); !reflect.DeepEqual(wanted, r.wanted) {
		peers := slices.Clone(wanted)
		if err := e.Control().SetPeers(peers); err != nil {
			return err
		}
		r.wanted, r.peers, r.isApplied = wanted, peers, false
	}
	r.hosts = next
	if err := r.apply(); err != nil {
		return err
	}
	constraints := &choice.Constraints{UnservedFrontends: e.listUnserved(hosts, own[service])}
	return e.Control().SetSnapshot(service, services[i].Policy, hosts, constraints, now)
}

// Peers returns the peers that Update has named, sorted by name. A program that calls Process itself finds there
// where a packet's Peer is. Do not change their lists of addresses.
func (e *Engine) Peers() []Peer {
	e.roster.mu.Lock()
	defer e.roster.mu.Unlock()
	return slices.Clone(e.roster.peers)
}

// subscribe has tellDevices called with the peers, if there are any, and whenever they change. Nil ends that.
func (r *roster) subscribe(tellDevices func([]Peer) error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tellDevices, r.isApplied = tellDevices, r.peers == nil
	return r.apply()
}

func (r *roster) apply() (err error) {
	if !r.isApplied && r.tellDevices != nil {
		err = r.tellDevices(r.peers)
		r.isApplied = err == nil
	}
	return err
}

// describePeers joins the hosts of all services. own has this host's frontends. Both are by service.
func (e *Engine) describePeers(hosts map[string][]lb.Host, own map[string][]netip.Addr) (list []Peer) {
	ours := slices.Concat(slices.Collect(maps.Values(own))...)
	byName := make(map[string]Peer)
	for _, service := range slices.Sorted(maps.Keys(hosts)) {
		for _, h := range hosts[service] {
			if h.IsLocal() {
				continue
			}
			p := byName[h.ID]
			p.Name, p.Node, p.Mode, p.MTU = h.ID, netip.AddrPortFrom(h.Addr, 0), cmp.Or(e.cfg.Mode, L2), cmp.Or(e.cfg.MTU, ethernetMTU)
			p.NoRelay = p.Mode == L2 // there may be no tunnel
			if p.Mode != L2 {
				p.MTU -= header.TunnelOverhead(h.Addr.Unmap().Is6())
			}
			for _, a := range h.Frontends {
				isOurs := slices.ContainsFunc(ours, func(b netip.Addr) bool { return subnet.Covers(a, b) || subnet.Covers(b, a) })
				if isOurs || !a.IsGlobalUnicast() {
					continue
				}
				if !slices.Contains(p.Addrs, a) {
					p.Addrs = append(p.Addrs, a)
				}
				if local, ok := subnet.Counterpart(a, h.Frontends, own[service]); ok {
					p.Counterparts = append(p.Counterparts, Counterpart{Service: service, Frontend: a, Local: local})
				}
			}
			byName[h.ID] = p
		}
	}
	return slices.SortedFunc(maps.Values(byName), func(a, b Peer) int { return cmp.Compare(a.Name, b.Name) })
}

const ethernetMTU = 1500

// listUnserved returns, for each peer, those of a service's frontends whose flows the peer would not serve. A peer that
// names no frontends is taken to serve all.
func (e *Engine) listUnserved(hosts *lb.Snapshot, frontends []netip.Addr) map[string][]netip.Addr {
	var reported []netip.Addr // what the peers know of the frontends
	if self := hosts.Self(); self >= 0 {
		reported = hosts.Hosts[self].Frontends
	}
	unserved := make(map[string][]netip.Addr)
	for _, h := range hosts.Hosts {
		for _, a := range frontends {
			_, isServed := subnet.Counterpart(a, reported, h.Frontends)
			if slices.Contains(h.Frontends, a) {
				// Without a tunnel the peer would take the packets for its own clients', and might send them back.
				isServed = e.cfg.Mode > L2
			}
			if !isServed && !h.IsLocal() && len(h.Frontends) > 0 {
				unserved[h.ID] = append(unserved[h.ID], a)
			}
		}
	}
	return unserved
}
