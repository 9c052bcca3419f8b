package dpr

import (
	"cmp"
	"errors"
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
	mu     sync.Mutex
	offers map[string]offer // by service

	wanted    []Peer      // the peers as computed from offers and modes, without IDs
	peers     []Peer      // a copy of wanted, with the IDs that the engine has assigned
	isApplied bool        // the devices need not be told the peers again
	devices   peerDevices // nil unless a Router runs
	// modes says by name how the devices reach each peer, and is NoPath for one that they do not reach. It lacks the
	// peers that they have not been asked about.
	modes map[string]ForwardingMode
	// unreported has the warnings that Update is yet to return.
	unreported error
}

// An offer is the last snapshot of a service.
type offer struct {
	snapshot lb.Snapshot
	taken    time.Time
	obstacle string // why no flow can be redirected with the snapshot; see findObstacle
}

// peerDevices are the devices of a Router, as far as peers concern them.
type peerDevices interface {
	setPeers([]Peer) error
	// modeTo returns the mode in which packets can reach a peer that setPeers has named, or NoPath.
	modeTo(PeerID) ForwardingMode
}

// Update tells the engine which hosts offer a service, and how loaded they are now. The service's Policy chooses
// among them. The method Watch of loadinfo.Cluster yields such snapshots. The engine keeps hosts.Hosts, which
// must not be changed afterwards.
//
// Give each host an ID, a Weight, its Addr and Frontends, and the result of [Engine.Live].
// This host is the one with the flag lb.Local.
// All others are peers, and flows that were dialled at their Frontends are served here.
//
// A flow is redirected only if the dialled address is among this host's Frontends, and the peer has a counterpart of
// it: the address of the same family at the same position in the peer's Frontends. A peer without Frontends is taken to
// serve every address.
// If the peer's Frontends have the dialled address itself, it needs no counterpart, but must be reached by a tunnel.
//
// A host that is in no service's snapshot any more is gone, and the
// clients of its flows are reset. To merely keep new flows away from a host, give it a flag such as lb.Unhealthy.
//
// If the peers have changed, Update waits until the devices of a running [Router] know them.
//
// If the error is a [*Warning], the snapshot has been applied: log it, and go on. This or the next call warns
//   - if the policy panics or names no host of the snapshot. Such a flow is served here.
//   - once, of a peer that the Router cannot reach, such as one behind a gateway if there is no Tunnel. That peer gets no
//     new flows, and policies see it with the flag lb.Unhealthy.
//   - once, if there are peers without a flag but none can get a flow, as when their Weight was left out.
//
// After any other error the policy keeps its last snapshot. If a device has failed, the engine already has the new
// peers, and the next call tells the device again.
func (e *Engine) Update(service string, hosts *lb.Snapshot, now time.Time) error {
	r := &e.roster
	r.mu.Lock()
	defer r.mu.Unlock()
	services := e.currentServices()
	i := slices.IndexFunc(services, func(s Service) bool { return s.Name == service })
	if i < 0 {
		return fmt.Errorf("dpr: there is no service %q", service)
	}
	if err := validateSnapshot(service, services[i].Policy, hosts); err != nil {
		return err
	}
	offers := map[string]offer{service: {snapshot: *hosts, taken: now}}
	oldObstacle := r.offers[service].obstacle
	if err := e.applyOffers(services, offers); err != nil {
		return err
	}
	applied := offers[service]
	applied.obstacle = e.findObstacle(r.flagUnreached(*hosts), frontendsByService(services)[service])
	r.offers[service] = applied
	if applied.obstacle != "" && applied.obstacle != oldObstacle {
		r.unreported = errors.Join(r.unreported, fmt.Errorf("dpr: service %q can redirect nothing, since %s", service, applied.obstacle))
	}
	if r.unreported == nil {
		return nil
	}
	warning := &Warning{Err: r.unreported}
	r.unreported = nil
	return warning
}

// A Warning is the error of an [Engine.Update] that has taken effect nevertheless. Find it with errors.As.
type Warning struct {
	// Err says what is wrong, and what to do about it.
	Err error
}

// Error returns the text of Err.
func (w *Warning) Error() string { return w.Err.Error() }

// Unwrap returns Err.
func (w *Warning) Unwrap() error { return w.Err }

// findObstacle says why none of a snapshot's peers can get a flow that was dialled at the frontends, or returns "".
// Only available peers count, and to have none is no mistake.
func (e *Engine) findObstacle(s *lb.Snapshot, frontends []netip.Addr) string {
	isLocalOrUnavailable := func(h lb.Host) bool { return h.Flags != 0 }
	peers := slices.DeleteFunc(slices.Clone(s.Hosts), isLocalOrUnavailable)
	if len(peers) == 0 {
		return ""
	}
	peers = slices.DeleteFunc(peers, func(h lb.Host) bool { return h.Weight == 0 })
	unserved := e.listUnserved(s, frontends)
	servesAny := func(h lb.Host) bool {
		servedCount := len(frontends) - len(unserved[h.ID])
		return servedCount > 0
	}
	isFrontend := func(a netip.Addr) bool { return slices.Contains(frontends, a) }
	switch self := s.Self(); {
	case len(peers) == 0:
		return "all available peers have the Weight 0: give a positive one to each host that should get connections"
	case slices.ContainsFunc(peers, servesAny):
		return ""
	case self < 0:
		return "no host has the flag lb.Local: add this host with its Frontends, so that those of the peers have counterparts"
	case !slices.ContainsFunc(s.Hosts[self].Frontends, isFrontend):
		return fmt.Sprintf("the Frontends of the local host %q lack the service's Addrs: give it %v", s.Hosts[self].ID, frontends)
	}
	return fmt.Sprintf("no peer has a counterpart of %v: give the peers Frontends of the same family, or use a tunnel for an address that they share", frontends)
}

func (e *Engine) currentServices() []Service {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.services
}

// applyOffers tells the devices and then the policies about new offers, and about changes in how peers are reached.
// The caller holds the roster's lock.
func (e *Engine) applyOffers(services []Service, news map[string]offer) error {
	r := &e.roster
	own := frontendsByService(services)
	offers := make(map[string]offer)
	for name := range own {
		if o, isKnown := r.offers[name]; isKnown {
			offers[name] = o
		}
	}
	maps.Copy(offers, news)
	if err := e.applyPeers(offers, own); err != nil {
		return err
	}
	forPolicies := news
	if modesChanged := r.findModes(); modesChanged {
		// The devices can tell the modes only once they have the peers. New modes in turn change how the peers are
		// described, and concern the policies of all services.
		forPolicies = offers
		if err := e.applyPeers(offers, own); err != nil {
			return err
		}
	}
	for name, o := range forPolicies {
		i := slices.IndexFunc(services, func(s Service) bool { return s.Name == name })
		policy := services[i].Policy
		constraints := &choice.Constraints{UnservedFrontends: e.listUnserved(&o.snapshot, own[name])}
		err := e.Control().SetSnapshot(name, policy, r.flagUnreached(o.snapshot), constraints, o.taken)
		r.unreported = errors.Join(r.unreported, err)
	}
	return nil
}

func frontendsByService(services []Service) map[string][]netip.Addr {
	own := make(map[string][]netip.Addr)
	for _, s := range services {
		for _, a := range s.Addrs {
			if !slices.Contains(own[s.Name], a.Unmap()) {
				own[s.Name] = append(own[s.Name], a.Unmap())
			}
		}
	}
	return own
}

// applyPeers gives the peers of the offers to the engine and to the devices, unless these have them.
func (e *Engine) applyPeers(offers map[string]offer, own map[string][]netip.Addr) error {
	r := &e.roster
	if wanted := e.describePeers(offers, own); !reflect.DeepEqual(wanted, r.wanted) {
		peers := slices.Clone(wanted) // SetPeers writes the IDs into its argument
		if err := e.Control().SetPeers(peers); err != nil {
			return err
		}
		r.wanted = wanted
		r.peers = peers
		r.isApplied = false
	}
	r.offers = offers
	if r.isApplied || r.devices == nil {
		return nil
	}
	err := r.devices.setPeers(r.peers)
	r.isApplied = err == nil
	return err
}

// findModes asks the devices how they reach each peer, since routes change. It reports whether the answers are new.
func (r *roster) findModes() (changed bool) {
	if r.devices == nil {
		return false
	}
	modes := make(map[string]ForwardingMode, len(r.peers))
	for _, p := range r.peers {
		modes[p.Name] = r.devices.modeTo(p.ID)
		if modes[p.Name] == NoPath && !r.isUnreached(p.Name) {
			r.unreported = errors.Join(r.unreported, fmt.Errorf("dpr: peer %q gets no connections, since %v is not on an Ethernet with this host: "+
				"give each host's Router a Tunnel of package gue, and do not set Config.Mode to L2", p.Name, p.Node.Addr()))
		}
	}
	changed = !maps.Equal(modes, r.modes)
	r.modes = modes
	return changed
}

func (r *roster) isUnreached(peer string) bool {
	mode, wasAsked := r.modes[peer]
	return wasAsked && mode == NoPath
}

// flagUnreached returns a snapshot in which the peers that packets cannot reach are not eligible.
func (r *roster) flagUnreached(s lb.Snapshot) *lb.Snapshot {
	isUnreached := func(h lb.Host) bool { return r.isUnreached(h.ID) }
	if !slices.ContainsFunc(s.Hosts, isUnreached) {
		return &s
	}
	s.Hosts = slices.Clone(s.Hosts)
	for i := range s.Hosts {
		if isUnreached(s.Hosts[i]) {
			s.Hosts[i].Flags |= lb.Unhealthy
		}
	}
	return &s
}

// modeOf returns a peer's mode. As long as nothing says otherwise, the peer is taken to be on this host's Ethernet.
func (e *Engine) modeOf(peer string) ForwardingMode {
	return cmp.Or(e.cfg.Mode, e.roster.modes[peer], L2)
}

// Peers returns the peers that Update has named, sorted by name. A program that calls Process itself finds there
// where a packet's Peer is. Do not change their lists of addresses.
func (e *Engine) Peers() []Peer {
	e.roster.mu.Lock()
	defer e.roster.mu.Unlock()
	return slices.Clone(e.roster.peers)
}

// attach tells the devices the peers, if there are any, and again whenever they change.
func (e *Engine) attach(devices peerDevices) error {
	r := &e.roster
	r.mu.Lock()
	defer r.mu.Unlock()
	r.devices = devices
	if r.peers == nil {
		// Update has named no peers. Leave the devices alone, since package node gives them its peers directly.
		r.isApplied = true
		return nil
	}
	r.isApplied = false
	return e.applyOffers(e.currentServices(), nil)
}

// detach undoes attach.
func (e *Engine) detach() {
	e.roster.mu.Lock()
	defer e.roster.mu.Unlock()
	e.roster.devices = nil
}

// describePeers joins the hosts of all services. own has this host's frontends. Both are by service.
func (e *Engine) describePeers(offers map[string]offer, own map[string][]netip.Addr) (list []Peer) {
	allOwn := slices.Concat(slices.Collect(maps.Values(own))...)
	byName := make(map[string]Peer)
	for _, service := range slices.Sorted(maps.Keys(offers)) {
		for _, h := range offers[service].snapshot.Hosts {
			if h.IsLocal() {
				continue
			}
			p := byName[h.ID]
			p.Name = h.ID
			p.Node = netip.AddrPortFrom(h.Addr, 0)
			p.Mode = e.modeOf(h.ID)
			p.MTU = cmp.Or(e.cfg.MTU, ethernetMTU)
			p.NoRelay = p.Mode == L2 // there may be no tunnel
			if p.Mode != L2 {
				p.MTU -= header.TunnelOverhead(h.Addr.Unmap().Is6())
			}
			for _, a := range h.Frontends {
				overlapsOwn := slices.ContainsFunc(allOwn, func(b netip.Addr) bool { return subnet.Covers(a, b) || subnet.Covers(b, a) })
				if overlapsOwn || !a.IsGlobalUnicast() {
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
		if e.roster.isUnreached(h.ID) { // a policy may ignore the flags
			unserved[h.ID] = frontends
			continue
		}
		for _, a := range frontends {
			_, isServed := subnet.Counterpart(a, reported, h.Frontends)
			if slices.Contains(h.Frontends, a) {
				// Without a tunnel the peer would take the packets for its own clients', and might send them back.
				isServed = e.modeOf(h.ID) != L2
			}
			if !isServed && !h.IsLocal() && len(h.Frontends) > 0 {
				unserved[h.ID] = append(unserved[h.ID], a)
			}
		}
	}
	return unserved
}
