package chaos

import (
	"bytes"
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/fakekernel"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/platformtest"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A process is one run of a router. The node calls it, and the types of this file, without the world's lock.
type process struct {
	platformtest.Simulated

	w      *world
	kernel *kernel
	node   *node.Node
	file   string // its PersistenceFile

	tun      *fakekernel.TUN
	udp      map[uint16]udpSocket // by port
	listener *dprtest.Listener
	streams  []*stream
	proxied  []netip.Addr // the addresses that it has taken over
}

func (p *process) addr() netip.Addr { return p.kernel.host.addr }

// act calls f under the world's lock, unless the process has ended. So nothing that a killed router does has an effect.
func (p *process) act(f func()) {
	p.w.locked(func() {
		if p.kernel.router == p {
			f()
		}
	})
}

// OpenParts implements platform.Machine.
func (p *process) OpenParts(sp *spec.Spec, _ *resolve.Cache) (platform.Parts, error) {
	at := netip.AddrPortFrom(p.addr(), sp.TunnelPort)
	p.tun = fakekernel.NewTUN(stackWriter{p})
	p.listener = dprtest.Listen(at)
	p.udp = make(map[uint16]udpSocket)
	for _, port := range []uint16{sp.TunnelPort, sp.ReportPort} {
		p.udp[port] = udpSocket{dprtest.NewInbox(256), p, port}
	}
	tunnel, err := gue.Open(gue.Config{Addr: at, Conn: p.udp[sp.TunnelPort], Keys: sp.Keys})
	if err != nil {
		return platform.Parts{}, err
	}

	d, err := fakekernel.Open(p.kernel.rules, socketTable{p})
	if err != nil {
		return platform.Parts{}, err
	}
	parts := platform.Parts{
		Device:       d.Filter(p.tun),
		Replies:      rawSocket{p},
		Tunnel:       tunnel,
		Reports:      p.udp[sp.ReportPort],
		Listener:     p.listener,
		Dial:         p.dial,
		Datapath:     &routerDatapath{Datapath: d, p: p, tunnel: tunnel},
		Network:      neighbourhood{p: p},
		Pinned:       true,
		DatapathKind: spec.Userspace,
		LowerGuard:   p.lowerGuard,
	}
	p.w.locked(func() {
		p.w.note("%s starts a router", p.kernel.host.name)
		p.kernel.router = p
		if lasts(p.kernel.holdsDatagrams) {
			parts.GuardedUntil = p.kernel.holdsDatagrams
		}
	})
	return parts, nil
}

func (p *process) lowerGuard(part platform.GuardPart) error {
	k := p.kernel
	p.act(func() {
		switch part {
		case platform.HeldSYNs:
			k.holdsSYNs = time.Time{}
		case platform.HeldDatagrams:
			k.holdsDatagrams = time.Time{}
		case platform.WholeGuard:
			k.dropsResets = time.Time{}
		}
	})
	return nil
}

// A routerLog adds a router's log to the timeline.
type routerLog struct{ p *process }

func (l routerLog) Write(line []byte) (int, error) {
	_, message, _ := bytes.Cut(bytes.TrimSpace(line), []byte("msg="))
	l.p.act(func() { l.p.w.note("    %s: %s", l.p.kernel.host.name, message) })
	return len(line), nil
}

// A stackWriter delivers a router's packets to its host's servers.
type stackWriter struct{ p *process }

func (s stackWriter) Write(pkts []dpr.Packet) (int, error) {
	s.p.act(func() {
		for i := range pkts {
			s.p.kernel.deliver(pkts[i].Bytes())
		}
	})
	return len(pkts), nil
}

// A rawSocket sends a router's packets to clients, and to peers by their MAC addresses.
type rawSocket struct{ p *process }

func (rawSocket) SetPeers([]dpr.Peer) error { return nil } // the kernel's state has them

func (r rawSocket) Write(pkts []dpr.Packet) (int, error) {
	r.p.act(func() {
		for i := range pkts {
			if via, found := r.findNextHop(&pkts[i]); found {
				r.p.w.route(r.p.kernel, via, slices.Clone(pkts[i].Bytes()))
			}
		}
	})
	return len(pkts), nil
}

func (r rawSocket) findNextHop(pkt *dpr.Packet) (via netip.Addr, found bool) {
	if pkt.Verdict != dpr.ToPeer {
		h := parse(pkt.Bytes())
		return h.Destination().Addr(), true
	}
	for _, peer := range r.p.kernel.rules.State().Peers {
		if peer.ID == pkt.Peer {
			return peer.Node.Addr(), true
		}
	}
	return via, false
}

// A neighbourhood is the network.Stack of a process. All hosts are on one link, whose gateway always responds.
type neighbourhood struct {
	network.NopStack
	p *process
}

func (neighbourhood) OnLinkPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, 24).Masked() }

func (neighbourhood) IsIsolated(context.Context) bool { return false }

func (n neighbourhood) HasListener(dpr.Proto, []netip.Addr, ...[2]uint16) (listens bool, _ error) {
	n.p.act(func() { listens = n.p.kernel.host.isServing })
	return listens, nil
}

func (n neighbourhood) IsAddrInUse(ctx context.Context, a netip.Addr) (isInUse bool) {
	answersARP := func(h *host) bool {
		if h.addr == a {
			return !h.isOutOfReach()
		}
		router := h.kernel.router
		return router != nil && router != n.p && slices.Contains(router.proxied, a)
	}
	const arpTimeout = 200 * time.Millisecond
	cadence.Sleep(ctx, arpTimeout)
	n.p.act(func() { isInUse = slices.ContainsFunc(n.p.w.hosts, answersARP) })
	return isInUse
}

// SetProxied attracts the packets for the new addresses, unless their owners answer. It tells the neighbours of the
// owners of the addresses that it gives up.
func (n neighbourhood) SetProxied(addrs []netip.Addr) error {
	p := n.p
	p.act(func() {
		for _, owner := range p.w.hosts {
			wasProxied := slices.Contains(p.proxied, owner.addr)
			isProxied := slices.Contains(addrs, owner.addr)
			switch {
			case isProxied && !wasProxied && owner.isOutOfReach():
				p.w.arp[owner.addr] = p.kernel.host
			case wasProxied && !isProxied && !owner.isOutOfReach():
				p.w.after(announcementLag, func() { p.w.arp[owner.addr] = owner })
			}
		}
		p.proxied = slices.Clone(addrs)
	})
	return nil
}

func (n neighbourhood) YieldedAddrs() (yielded []netip.Addr) {
	p := n.p
	p.act(func() {
		for _, a := range p.proxied {
			if p.w.arp[a] != p.kernel.host {
				yielded = append(yielded, a)
			}
		}
	})
	return yielded
}
