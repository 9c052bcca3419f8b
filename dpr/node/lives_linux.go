package node

import (
	"errors"
	"iter"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/conntrack"
	"github.com/carom-dpr/carom/internal/sockdiag"
	"github.com/carom-dpr/carom/internal/subnet"
)

// A lookout looks up connections in this host's socket table.
type lookout struct {
	diag *sockdiag.Socket
	// tracked finds the connections of containers; nil without connection tracking.
	tracked *conntrack.Socket
	// shadow returns the shadow of a peer's address. That is the local address of the sockets whose
	// connections were dialled there.
	shadow func(netip.Addr) netip.Addr
	// flows lists the flows of dpr.Offload, which include the UDP flows that peers have handed over; nil
	// without an Offload.
	flows func() iter.Seq[dpr.Carried]
}

func openLookout(shadow func(netip.Addr) netip.Addr) (*lookout, error) {
	diag, err := sockdiag.Open()
	if err != nil {
		return nil, err
	}
	tracked, _ := conntrack.Open() // without tracking there is no port translation either
	return &lookout{diag: diag, tracked: tracked, shadow: shadow}, nil
}

func (l *lookout) close() error {
	if l.tracked == nil {
		return l.diag.Close()
	}
	return errors.Join(l.tracked.Close(), l.diag.Close())
}

// Lives looks up the socket state of connections that peers have handed over.
func (l *lookout) Lives(flows []dpr.Question, lives []dpr.Life) error {
	pairs, states := make([]sockdiag.Pair, len(flows)), make([]sockdiag.State, len(flows))
	for i, f := range flows {
		pairs[i] = sockdiag.Pair{Local: netip.AddrPortFrom(l.shadow(f.Dialled.Addr()), f.Dialled.Port()), Remote: f.Client}
	}
	if err := l.diag.States(pairs, states); err != nil {
		return err
	}
	tracked := l.tracked != nil && l.tracked.Any()
	for i, state := range states {
		lives[i] = lifeOf(state)
		if lives[i] != dpr.Gone || !tracked {
			continue
		}
		open, err := l.tracked.Translated(pairs[i].Remote, pairs[i].Local)
		if err != nil {
			return err
		}
		if open {
			lives[i] = dpr.Open
		}
	}
	return nil
}

// Abort resets the connections that were dialled at one of the addresses. It cannot hit any others: only
// peer addresses that this host answers from have a shadow, and only services are reachable there.
func (l *lookout) Abort(dialled []netip.Addr) (int, error) {
	var shadows []netip.Addr
	for _, a := range dialled {
		if s := l.shadow(a); s != a {
			shadows = append(shadows, s)
		}
	}
	return l.diag.Abort(func(p sockdiag.Pair) bool { return covered(shadows, p.Local.Addr()) })
}

// Served returns the connections and UDP flows served here that were dialled at the given peer
// addresses, and the connections at the addresses in own. It does not fill in service names.
func (l *lookout) Served(dialled, own []netip.Addr) (list []dpr.Carried, err error) {
	dialled = slices.DeleteFunc(slices.Clone(dialled), func(a netip.Addr) bool { return l.shadow(a) == a }) // not a peer's
	real := make(map[netip.Addr]netip.Addr, len(dialled)+len(own))
	for _, a := range dialled {
		real[l.shadow(a)] = a
	}
	for _, a := range own {
		real[a] = a
	}
	add := func(client, local netip.AddrPort, state dpr.FlowState) {
		a, wanted := real[local.Addr()]
		if !wanted {
			a, wanted = real[subnet.Of(local.Addr())]
		}
		if a = subnet.One(a, local.Addr()); wanted {
			list = append(list, dpr.Carried{Proto: dpr.TCP, Client: client, Dialled: netip.AddrPortFrom(a, local.Port()), State: state})
		}
	}
	err = l.diag.Connections(func(p sockdiag.Pair, s sockdiag.State) { add(p.Remote, p.Local, stateOf(s)) })
	if err == nil && l.tracked != nil && l.tracked.Any() {
		err = l.tracked.Connections(func(client, local netip.AddrPort, closing bool) {
			add(client, local, map[bool]dpr.FlowState{false: dpr.Established, true: dpr.Closing}[closing])
		})
	}
	if err != nil || l.flows == nil {
		return list, err
	}
	for f := range l.flows() {
		if f.Proto == dpr.UDP && f.Peer == 0 && covered(dialled, f.Dialled.Addr()) {
			list = append(list, dpr.Carried{Proto: dpr.UDP, Client: f.Client, Dialled: f.Dialled, State: f.State})
		}
	}
	return list, nil
}

// stateOf returns the state of an open connection as its entry host sees it, that is, from the client's
// packets only.
func stateOf(s sockdiag.State) dpr.FlowState {
	switch s {
	case sockdiag.CloseWait, sockdiag.LastAck, sockdiag.Closing:
		return dpr.Closing
	}
	return dpr.Established
}

// lifeOf says what a socket's state means for its connection.
func lifeOf(state sockdiag.State) dpr.Life {
	switch state {
	case sockdiag.SynSent, sockdiag.SynReceived:
		return dpr.Opening
	case sockdiag.Established, sockdiag.FinWait1, sockdiag.FinWait2, sockdiag.CloseWait, sockdiag.LastAck, sockdiag.Closing:
		return dpr.Open
	}
	return dpr.Gone
}
