package dialer

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/eligibility/alternative"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/lb"
)

// A Plan says where the new connections to a service may go. It is immutable.
type Plan struct {
	// Hosts begin with those of Snapshot, in its order. The others have stopped reporting.
	Hosts    []Host
	Snapshot *lb.Snapshot
	// Pick asks the policy. It is nil if there is no Snapshot.
	Pick func(conn uint64, port uint16) lb.Choice
	// IsPending says that a host may soon be known, since its router or this one is starting.
	IsPending bool
	// Err says why there are no Hosts, or is nil.
	Err error
}

// A Host is a host that has the service.
type Host struct {
	ID      string
	IsLocal bool
	Addrs   []netip.Addr // the preferred one first
	Ports   [][2]uint16  // empty if they are unknown
	Price   time.Duration
	// Count is the router's count of the connections to a peer, and nil for this host; see dpr.Control.Dialled.
	Count *atomic.Int32
	// IsEjected says that only a guess speaks against the host.
	IsEjected bool
	// IsLastResort says that the host may get the connections that no eligible host accepts.
	IsLastResort bool
}

// ErrNotTCP is the Err of a plan for a service that the dialer cannot reach.
var ErrNotTCP = errors.New("the service uses UDP, and the dialer only TCP")

// PlanAlone returns the plan of a host that has no router, for the reason alone.
func PlanAlone(sp *spec.Spec, service string, alone error) *Plan {
	s, isListed := sp.FindService(service)
	switch {
	case !isListed:
		return &Plan{Err: fmt.Errorf("this host lacks the service, and knows no peer without a router: %w", alone)}
	case s.Proto != dpr.TCP:
		return &Plan{Err: ErrNotTCP}
	case s.RefuseIfNoneHealthy:
		return &Plan{Err: fmt.Errorf("the service has RefuseIfNoneHealthy, and no health is known without a router: %w", alone)}
	}
	// A laptop may have no other address than loopback, and a test's server any port.
	addrs := slices.Concat(s.Addrs, []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback()})
	self := Host{ID: sp.ID, IsLocal: true, IsLastResort: true}
	self.Addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return !a.IsValid() })
	if s.FirstPort() != 0 {
		self.Ports = s.PortPairs()
	}
	return &Plan{Hosts: []Host{self}}
}

// isPending is also true of a plan that is nil, which the router has yet to make.
func (p *Plan) isPending() bool { return p == nil || p.IsPending }

// choose returns the host that has the next turn at a call, or why there is none.
func (p *Plan) choose(c *call) (*Host, error) {
	switch {
	case p == nil:
		return nil, errors.New("the router is stuck")
	case p.Err != nil:
		return nil, p.Err
	}
	isOpen := func(i int) bool { return !slices.Contains(c.tried, p.Hosts[i].ID) && c.addrAt(&p.Hosts[i]).IsValid() }
	host := -1
	if p.Pick != nil {
		var isRefused bool
		if host, isRefused = p.chooseByPolicy(c, isOpen); isRefused {
			return nil, errors.New("the policy refuses the connection")
		}
	}
	if host < 0 {
		host = p.find(c, func(i int) bool { return isOpen(i) && p.Hosts[i].IsLastResort })
	}
	if host < 0 {
		return nil, p.explain(c)
	}
	return &p.Hosts[host], nil
}

// chooseByPolicy follows the engine's placeByLoad for a call's first turn, and its chooseAlternative for the others.
func (p *Plan) chooseByPolicy(c *call, isOpen func(int) bool) (host int, isRefused bool) {
	isCandidate := func(i int) bool { return isOpen(i) && p.Snapshot.Hosts[i].Eligible() }
	if len(c.tried) == 0 {
		trial := p.find(c, func(i int) bool { return isOpen(i) && p.Hosts[i].IsEjected })
		if trial >= 0 && c.hash%alternative.TrialShare == 0 {
			return trial, false
		}
		choice := p.Pick(c.hash, c.port)
		if choice.Action == lb.Refuse {
			return trial, trial < 0 // An ejection is only a guess, and must leave no call without a host.
		}
		// The choice need not be eligible: a dry run keeps its calls at a host that drains.
		if i, ok := p.Snapshot.Chosen(choice); ok && isOpen(i) && p.Hosts[i].IsLastResort {
			return i, false
		}
	}
	pick := func(f lb.Flow) int {
		if i, ok := p.Snapshot.Chosen(p.Pick(f.Conn, c.port)); ok {
			return i
		}
		return -1
	}
	return alternative.Choose(p.Snapshot, lb.Flow{Conn: c.hash}, pick, isCandidate), false
}

// find returns the index of this host if that fits, or else of a random peer that fits, or else -1.
func (p *Plan) find(c *call, fits func(int) bool) int {
	found := -1
	for k := range p.Hosts {
		i := (int(c.hash>>40) + k) % len(p.Hosts)
		isPreferred := found < 0 || p.Hosts[i].IsLocal
		if isPreferred && fits(i) {
			found = i
		}
	}
	return found
}

// explain says why no host is left for a call.
func (p *Plan) explain(c *call) error {
	if !slices.ContainsFunc(p.Hosts, func(h Host) bool { return c.addrAt(&h).IsValid() }) {
		return errors.New("no host has the service at that port and IP version")
	}
	var causes []error
	for _, h := range p.Hosts {
		if p.Snapshot != nil && p.Snapshot.Excluded[h.ID] != "" {
			causes = append(causes, fmt.Errorf("%s: %s", h.ID, p.Snapshot.Excluded[h.ID]))
		}
	}
	return errors.Join(append([]error{errors.New("no host is left")}, causes...)...)
}
