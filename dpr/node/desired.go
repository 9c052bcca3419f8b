package node

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/loadinfo"
)

// desired is what the node wants of its datapath. The slices and maps of state are replaced, never changed.
type desired struct {
	mu       sync.Mutex
	state    datapath.State
	own      []dpr.Service                       // this host's endpoints
	accepted map[loadinfo.ServiceID][]netip.Addr // addresses of missing hosts, by service
}

// change edits the desired state, and applies it. If that fails, the next change tries again.
func (n *Node) change(edit func(*datapath.State)) error {
	d := &n.desired
	d.mu.Lock()
	defer d.mu.Unlock()
	edit(&d.state)
	return n.host.Datapath.Apply(d.state)
}

// setServices replaces this host's own endpoints.
func (n *Node) setServices(list []dpr.Service) error {
	d := &n.desired
	d.mu.Lock()
	defer d.mu.Unlock()
	var err error
	if !reflect.DeepEqual(list, d.own) { // an address that this host has lost must not block other changes
		err = n.host.Network.CheckServices(list)
	}
	if err == nil {
		err = n.serve(list, d.accepted)
	}
	if err != nil {
		return fmt.Errorf("node: Services: %w", err)
	}
	return nil
}

// accept sets the addresses of peers whose packets this host treats as its own, for each service.
func (n *Node) accept(addrs map[loadinfo.ServiceID][]netip.Addr) error {
	if _, isBare := n.host.Datapath.(*datapath.Table); isBare { // it cannot hold packets, and would reset the connections of peers
		return errors.ErrUnsupported
	}
	d := &n.desired
	d.mu.Lock()
	defer d.mu.Unlock()
	return n.serve(d.own, addrs)
}

// serve applies other endpoints, and keeps the old ones if that fails: or all later changes would fail, too.
// It forgets the holds of addresses that go, so that packets wait again if they come back.
func (n *Node) serve(own []dpr.Service, accepted map[loadinfo.ServiceID][]netip.Addr) error {
	d := &n.desired
	next := d.state
	next.Services, next.Holds = slices.Clone(own), maps.Clone(next.Holds)
	for i := range next.Services {
		if s := &next.Services[i]; !s.Removed {
			s.Addrs = slices.Concat(s.Addrs, accepted[loadinfo.HashService(s.Name)])
		}
	}
	maps.DeleteFunc(next.Holds, func(a netip.Addr, _ time.Time) bool {
		return !slices.ContainsFunc(next.Services, func(s dpr.Service) bool { return slices.Contains(s.Addrs, a) })
	})
	if err := n.engine.SetServices(next.Services); err != nil {
		return err
	}
	if err := n.host.Datapath.Apply(next); err != nil {
		return errors.Join(err, n.engine.SetServices(d.state.Services))
	}
	d.state, d.own, d.accepted = next, own, accepted
	return nil
}

// withHolds returns a copy of holds in which the addresses are held for d from now, or no longer if d is 0.
func withHolds(holds map[netip.Addr]time.Time, addrs []netip.Addr, d time.Duration) map[netip.Addr]time.Time {
	var end time.Time
	if d > 0 {
		end = time.Now().Add(d)
	}
	next := make(map[netip.Addr]time.Time, len(holds)+len(addrs))
	maps.Copy(next, holds)
	for _, a := range addrs {
		next[a] = end
	}
	return next
}
