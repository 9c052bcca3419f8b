package bpf

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A peerMaps is all that the datapath knows about peers, map by map.
type peerMaps struct {
	peers         map[uint32]datapathPeer
	peerFrontends map[datapathAddr]uint32
	counterparts  map[datapathCounterpartKey]datapathCounterpart
	tunnelSources map[datapathAddr]datapathTunnelSource
}

func newPeerMaps() peerMaps {
	return peerMaps{
		map[uint32]datapathPeer{}, map[datapathAddr]uint32{}, map[datapathCounterpartKey]datapathCounterpart{}, map[datapathAddr]datapathTunnelSource{},
	}
}

// syncPeers updates the datapath for the peers, and for this host's addresses and routes.
func (n *Datapath) syncPeers() error {
	var frontends []netip.Addr
	for _, s := range n.state.Services {
		frontends = append(frontends, s.Addrs...)
	}
	view, err := n.network.View(frontends)
	if err != nil {
		return err
	}
	n.progs.ingressOf = view.Ingress
	want, reached := newPeerMaps(), map[target]uint32{}
	if !n.applied {
		want = n.inheritedPeerMaps(view)
	}
	for i := range n.state.Peers {
		p := &n.state.Peers[i]
		if len(p.Servers) > 0 {
			if err := n.addBackends(&want, p, reached); err != nil {
				return err
			}
			continue
		}
		slot, err := n.assignSlot(slotHost{p.Name, netip.AddrPort{}, p.ID})
		if err != nil {
			return err
		}
		reached[target{peer: p.ID, established: true}] = slot
		if p.Mode != dpr.NoPath {
			reached[target{peer: p.ID}] = slot
		}
		if p.ID == 0 {
			want.peers[slot] = datapathPeer{}
		} else {
			want.peers[slot] = n.bestPath(p, slot)
			want.tunnelSources[encodeAddr(p.Node.Addr())] = n.tunnelSourceOf(p, slot)
		}
		for _, a := range p.Addrs {
			n.addPeerFrontend(&want, p, a.Unmap(), slot, view)
		}
	}
	for slot := range n.progs.peers {
		if _, there := want.peers[slot]; !there {
			want.peers[slot] = datapathPeer{} // entries of an array cannot be deleted
		}
	}
	bridged := slices.ContainsFunc(n.nics, func(c *nic) bool { return c.link != nil && c.link.Type() == "bridge" })
	n.router.setInterfaces(bridged, want.onlyInterface(view.Own[n.cfg.Node.Addr().Unmap()]))
	if err := n.progs.setPeerMaps(&want); err != nil {
		return err
	}
	n.flows.setHosts(maps.Clone(n.hosts), reached)
	return nil
}

// onlyInterface returns the index of an interface if it leads to all peers, and otherwise 0.
func (c *peerMaps) onlyInterface(index int) int {
	for _, p := range c.peers {
		if p.Mode != 0 && p.Mode != modeNAT && int(p.Ifindex) != index {
			return 0
		}
	}
	return index
}

// addPeerFrontend makes this host serve flows that were dialled at a peer's address, unless it must not. slot
// is the peer's.
func (n *Datapath) addPeerFrontend(c *peerMaps, p *dpr.Peer, a netip.Addr, slot uint32, view *network.View) {
	if reason := view.WhyNotPeerAddr(a); reason != "" {
		if !n.refusedAddrs[a] {
			n.cfg.Log.Warn("bpf: this host does not serve connections that clients dialled at this address of a peer",
				"peer", p.Name, "addr", a, "reason", reason)
		}
		n.refusedAddrs[a] = true
		return
	}
	delete(n.refusedAddrs, a)
	key := datapathCounterpartKey{Frontend: encodeAddr(a)}
	if n.progs.hasFrontend(key.Frontend) {
		slot = 0
	}
	c.peerFrontends[key.Frontend] = slot
	for _, pair := range p.Counterparts {
		for _, s := range n.state.Services {
			if s.Name == pair.Service && !s.Removed && pair.Frontend.Unmap() == a && key.Index < maxServices {
				c.counterparts[key] = datapathCounterpart{Own: encodeAddr(pair.Local), FirstPort: s.Port, LastPort: lastPort(s), Protocol: uint32(s.Proto)}
				key.Index++
			}
		}
	}
}

// inheritedPeerMaps returns the peers of an earlier process, without the addresses that this host must not answer from.
func (n *Datapath) inheritedPeerMaps(view *network.View) peerMaps {
	current := &n.progs.peerMaps
	c := peerMaps{maps.Clone(current.peers), maps.Clone(current.peerFrontends), maps.Clone(current.counterparts), maps.Clone(current.tunnelSources)}
	maps.DeleteFunc(c.peerFrontends, func(a datapathAddr, _ uint32) bool { return view.WhyNotPeerAddr(a.addr()) != "" })
	return c
}

// hostsOf returns the hosts and servers that flows may go to, without their IDs.
func hostsOf(peers []dpr.Peer) map[slotHost]bool {
	hosts := map[slotHost]bool{}
	for i := range peers {
		p := &peers[i]
		hosts[slotHost{name: p.Name}] = p.ID != 0 && len(p.Servers) == 0
		for _, list := range p.Servers {
			for _, at := range list {
				hosts[slotHost{name: p.Name, backend: unmapPort(at)}] = p.ID != 0
			}
		}
	}
	return hosts
}

func unmapPort(at netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(at.Addr().Unmap(), at.Port())
}

// assignSlot returns the slot of a host or server. When a host goes, its slot is reused only
// after all others, so that no flow refers to it any more.
func (n *Datapath) assignSlot(h slotHost) (uint32, error) {
	for slot, current := range n.hosts {
		if current.name == h.name && current.backend == h.backend {
			if h.id == 0 {
				h.id = current.id // the engine knows flows by this ID, and may have to forget them
			}
			n.hosts[slot] = h
			return slot, nil
		}
	}
	for range probeSlot - 1 {
		n.lastSlot = n.lastSlot%(probeSlot-1) + 1
		name := n.hosts[n.lastSlot].name
		if !slices.ContainsFunc(n.state.Peers, func(p dpr.Peer) bool { return p.Name == name }) {
			n.hosts[n.lastSlot] = h
			return n.lastSlot, nil
		}
	}
	return 0, fmt.Errorf("peer %s: there are more than %d peers and servers", h.name, probeSlot-1)
}

// addBackends adds the servers of a host that runs no router.
func (n *Datapath) addBackends(want *peerMaps, p *dpr.Peer, reached map[target]uint32) error {
	for service, list := range p.Servers {
		for _, at := range list {
			at = unmapPort(at)
			slot, err := n.assignSlot(slotHost{p.Name, at, p.ID})
			if err != nil {
				return err
			}
			want.peers[slot] = n.currentPath(p.Name, slot)
			d, err := n.pathToBackend(p.Name, at)
			if ignore(err, network.ErrNoRoute) != nil {
				return err
			}
			if err == nil {
				want.peers[slot], reached[target{peer: p.ID, service: service, is6: at.Addr().Is6()}] = d, slot
			}
		}
	}
	return nil
}

// pathToBackend returns how the datapath reaches a server, or network.ErrNoRoute.
func (n *Datapath) pathToBackend(name string, at netip.AddrPort) (d datapathPeer, err error) {
	route, routed := n.network.RouteTo(at.Addr())
	own, ok := n.cfg.NAT.Source(at.Addr())
	if !routed || !ok {
		return d, network.ErrNoRoute
	}
	mtu, err := n.network.PathMTU(at.Addr(), true)
	d = datapathPeer{
		Mode: modeNAT, Ifindex: uint32(route.Link.Attrs().Index), Mtu: uint32(mtu),
		Addr: encodeAddr(at.Addr()), BackendPort: uint32(htons(at.Port())), NatSource: encodeAddr(own),
	}
	copy(d.Name[:], name)
	return d, err
}

// currentPath returns how the datapath reaches a host so far. It is zero if the slot has been another host's.
func (n *Datapath) currentPath(name string, slot uint32) (none datapathPeer) {
	if current := n.progs.peers[slot]; current.name() == name {
		return current
	}
	return none
}

// bestPath returns how the datapath reaches a peer. If the link cannot be used, it is the
// tunnel. If nothing can be used, or no way is known, it is the previous one. If there was
// none, it is the tunnel, since answers to the peer's probes may have to return through it.
func (n *Datapath) bestPath(p *dpr.Peer, slot uint32) datapathPeer {
	current, mode := n.currentPath(p.Name, slot), p.Mode
	if mode == dpr.NoPath && current.Mode == uint32(dpr.NoPath) {
		mode = dpr.Tunnel
	}
	for ; dpr.L2 <= mode && mode <= dpr.TunnelSymmetric; mode++ {
		if d, ok := n.pathTo(p, mode); ok {
			return d
		}
	}
	if current.Mode != uint32(dpr.NoPath) {
		current.Cookie = n.cookieFor(current.Addr.addr()) // the keys may have changed
	}
	return current
}

// pathTo returns how the datapath reaches a peer in a given way, and whether it can.
func (n *Datapath) pathTo(p *dpr.Peer, by dpr.ForwardingMode) (d datapathPeer, ok bool) {
	route, ok := n.network.RouteTo(p.Node.Addr())
	if !ok || by == dpr.L2 && !route.OnLink {
		return d, false
	}
	d = datapathPeer{Mode: uint32(by), Ifindex: uint32(route.Link.Attrs().Index), Addr: encodeAddr(p.Node.Addr())}
	copy(d.Name[:], p.Name)
	d.Cookie = n.cookieFor(p.Node.Addr())
	if p.NoRelay {
		d.NoRelay = 1
	}
	if by == dpr.L2 {
		n.setNextHops(&d, p)
	} else {
		route.MTU -= gue.Overhead(!p.Node.Addr().Unmap().Is4())
	}
	d.Mtu = uint32(min(p.MTU, route.MTU))
	return d, true
}

// pathToClient returns a way that names only the interface by which an address is reached.
func (n *Datapath) pathToClient(a netip.Addr) (d datapathPeer, ok bool) {
	route, ok := n.network.RouteTo(a)
	if ok {
		d.Ifindex = uint32(route.Link.Attrs().Index)
	}
	return d, ok
}

// cookieFor returns the cookie that a peer expects of this host, 0 without keys.
func (n *Datapath) cookieFor(node netip.Addr) uint64 {
	if len(n.state.Keys) == 0 {
		return 0
	}
	return encodeCookie(n.state.Keys[0].Cookie(n.cfg.Node.Addr(), node))
}

// setNextHops finds the peer's first address of each family on the link.
func (n *Datapath) setNextHops(d *datapathPeer, p *dpr.Peer) {
	for _, a := range slices.Insert(slices.Clone(p.Addrs), 0, p.Node.Addr()) {
		route, _ := n.network.RouteTo(a)
		if !route.OnLink || uint32(route.Link.Attrs().Index) != d.Ifindex {
			continue
		}
		switch w := encodeAddr(a); {
		case a.Unmap().Is4() && d.NextHop4 == 0:
			d.NextHop4 = w.Word[3]
		case !a.Unmap().Is4() && d.NextHop6 == datapathAddr{}:
			d.NextHop6 = w
		}
	}
}

// tunnelSourceOf returns what the peer's packets inside UDP must look like.
func (n *Datapath) tunnelSourceOf(p *dpr.Peer, slot uint32) datapathTunnelSource {
	s := datapathTunnelSource{Peer: slot}
	for i := range s.Cookies {
		if len(n.state.Keys) > 0 { // a cookie of 0 is for clusters without a key
			s.Cookies[i] = encodeCookie(n.state.Keys[min(i, len(n.state.Keys)-1)].Cookie(p.Node.Addr(), n.cfg.Node.Addr()))
		}
	}
	return s
}

// encodeCookie converts a cookie for the datapath: its bytes in the order of the wire.
func encodeCookie(cookie uint64) uint64 {
	return binary.NativeEndian.Uint64(binary.BigEndian.AppendUint64(nil, cookie))
}

// setPeerMaps makes the datapath's maps equal to want.
func (d *programs) setPeerMaps(want *peerMaps) error {
	return errors.Join(
		reconcile(d.objects.Counterparts, d.counterparts, want.counterparts),
		reconcile(d.objects.PeerFrontends, d.peerFrontends, want.peerFrontends),
		d.putServices(maps.Clone(d.services)),
		reconcile(d.objects.TunnelSources, d.tunnelSources, want.tunnelSources),
		reconcile(d.objects.Peers, d.peers, want.peers),
	)
}

// SendProbe sends a packet to its Peer in a given way, whatever way the peer's flows take.
// The packet must be a probe or the answer to one, as package node makes them. The way Unreached stands for the
// route of a reply to a client.
// SendProbe writes it to Config.Device. It fails at once if the way cannot be used.
//
// SendProbe pads the packet, so that it arrives only if clients' longest packets do; the
// peer's stack removes the padding. The packet becomes as long as the longest that fits the
// way, as far as the kernel knows, but on the wire no longer than mtu, including a tunnel's
// headers. If mtu is 0, it is not padded.
func (n *Datapath) SendProbe(p *dpr.Packet, by dpr.ForwardingMode, mtu int) error {
	var h header.Packet
	if h.Parse(p.Bytes()) != header.OK {
		return errors.New("bpf: SendProbe: not an IP packet")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("bpf: SendProbe: %w", os.ErrClosed)
	}
	i := slices.IndexFunc(n.state.Peers, func(peer dpr.Peer) bool { return peer.ID == p.Peer })
	if i < 0 {
		return errors.New("bpf: SendProbe: there is no such peer")
	}
	peer := n.state.Peers[i]
	peer.MTU = dpr.MaxPacket // the MTU of its flows' way does not apply to this one
	mode, ok := n.pathTo(&peer, by)
	if by == dpr.NoPath {
		mode, ok = n.pathToClient(h.Destination().Addr())
	}
	if !ok {
		return fmt.Errorf("bpf: SendProbe: no way %v to %s", by, peer.Name)
	}
	long := datapath.PadProbe(p, by, peer.Node.Addr(), mtu, int(mode.Mtu))
	mode.Mtu = max(mode.Mtu, uint32(long.Len))
	// The kernel handles the packet during the write, so the slot is needed only until then.
	err := n.progs.objects.Peers.Put(uint32(probeSlot), &mode)
	if err == nil {
		_, err = n.cfg.Device.Write([]dpr.Packet{long})
	}
	return wrap(err, "bpf: SendProbe")
}
