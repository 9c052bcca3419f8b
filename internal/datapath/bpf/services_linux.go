package bpf

import (
	"errors"
	"math"
	"net"
	"net/netip"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/batchsize"
	"github.com/carom-dpr/carom/internal/linux/syserr"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// setEndpoints writes the services into the map. holds says until when the TCP segments of unknown flows are dropped at
// each address, as during a sync. These times are rounded down to a tick. The programs end a hold by themselves, even
// without this process.
func (dp *Datapath) setEndpoints(services []dpr.Service, holds map[netip.Addr]time.Time) error {
	now := dp.router.now()
	deadlines := make(map[datapathAddr]uint32, len(holds))
	for a, end := range holds {
		until := uint32(0)
		if d := time.Until(end); d > 0 {
			until = uint32(min((now+uint64(d))/uint64(tick), math.MaxUint32))
		}
		// The segments of unknown flows that peers redirect here are dropped until the longest hold ends, whatever
		// their address, since that address may belong to another host by then.
		dp.router.holdRedirected(until)
		deadlines[encodeAddr(a)] = until
	}
	return dp.progs.setServices(services, deadlines)
}

// setServices updates the datapath's maps for the services. Entries that stay are not touched. holds has the tick until
// which the segments of unknown flows are dropped, by address.
func (progs *programs) setServices(services []dpr.Service, holds map[datapathAddr]uint32) error {
	want, err := endpoints(services, takeoverFactor*maxEndpoints)
	if err != nil {
		return err
	}
	progs.nat.watchUDPPorts(services)
	entries := map[datapathEndpoint]datapathService{}
	for e, name := range want {
		s := datapathService{
			HoldUntil: holds[encodeAddr(e.addr)],
			Counter:   progs.counters.index("", name),
			LoadIndex: progs.nat.loadIndex(name),
		}
		s.SharedMtu = uint32(progs.shared[e.addr.Unmap()])
		s.NeedsRouter = encodeNeed(progs.treatments[name])
		entries[e.key()] = s
	}
	return progs.putServices(entries)
}

// putServices makes the map of services equal to want, after filling in what follows from their addresses.
func (progs *programs) putServices(want map[datapathEndpoint]datapathService) error {
	facts := map[datapathAddr]datapathService{} // an address may have thousands of ports
	vacated := map[uint32]bool{}
	for e, s := range want {
		f, known := facts[e.Addr]
		if !known {
			f = progs.describeAddr(e.Addr)
			facts[e.Addr] = f
		}
		s.TakenOver = f.TakenOver
		s.Ifindex = f.Ifindex
		s.IfindexHasAddr = f.IfindexHasAddr
		s.TrustedCards = f.TrustedCards
		s.Gateway = f.Gateway
		s.Netmask = f.Netmask
		want[e] = s
		if was := progs.services[e].Ifindex; was != 0 && was != s.Ifindex {
			vacated[was] = true
		}
	}
	return errors.Join(reconcile(progs.objects.Services, progs.services, want), progs.forgetArrivalsBy(vacated))
}

// forgetArrivalsBy deletes the records in the map arrivals that name one of these interfaces. A relayed reply leaves by
// the interface by which its flow came, or without a record by its service's. An interface that is gone, or has lost
// the service's address, no longer leads to the clients.
func (progs *programs) forgetArrivalsBy(indexes map[uint32]bool) (err error) {
	if len(indexes) == 0 {
		return nil
	}
	const batch = 4096*batchsize.Normal + minMapBatch*batchsize.Tiny
	keys := make([]datapathFlowKey, batch)
	values := make([]uint32, batch)
	for cursor := new(ebpf.MapBatchCursor); err == nil; {
		var n int
		n, err = progs.objects.Arrivals.BatchLookup(cursor, keys, values, nil)
		for i := range n {
			if indexes[values[i]] && keys[i].Protocol != heldTCP {
				_ = progs.objects.Arrivals.Delete(&keys[i]) // The kernel may have evicted it.
			}
		}
	}
	return syserr.Ignore(err, ebpf.ErrKeyNotExist)
}

// describeAddr returns the fields of a service that follow from its address, such as the interface by which its clients
// arrive. For a peer's address that this host has taken over, they are those of this host's own address for that
// service.
func (progs *programs) describeAddr(a datapathAddr) (s datapathService) {
	if _, isPeers := findByAddr(progs.peerFrontends, a.addr()); isPeers {
		s.TakenOver = 1
		a = progs.counterparts[datapathCounterpartKey{Frontend: a}].Own
	}
	index, isCertain := progs.ingressOf(a.addr())
	s.Ifindex = uint32(index)
	if isCertain {
		s.IfindexHasAddr = 1
	}
	// Limit: if a host has more cards in one IPv4 network than fit here, redirected UDP flows may move when the gateway
	// begins to send to a further one. The sysctls arp_ignore=1 and arp_announce=2 keep it from doing so.
	cards := progs.trustedCardsOf(a.addr())
	for i := range min(len(cards), len(s.TrustedCards)) {
		s.TrustedCards[i] = uint32(cards[i])
	}
	if up, found := progs.uplinks[a.addr()]; found {
		hostBits := up.Network.Addr().BitLen() - max(up.Network.Bits(), 0)
		mask := [16]byte(net.CIDRMask(128-hostBits, 128))
		s.Gateway = encodeAddr(up.Gateway)
		s.Netmask = encodeAddr(netip.AddrFrom16(mask))
	}
	return s
}

// serviceAt returns this host's service that a flow with the inner tuple belongs to.
func (progs *programs) serviceAt(inner *datapathFlowKey) (s datapathService, ok bool) {
	e := datapathEndpoint{Addr: inner.Frontend, Port: inner.FrontendPort, Protocol: inner.Protocol}
	s, ok = progs.services[e]
	if !ok {
		e.Addr = encodeAddr(subnet.Of(e.Addr.addr()))
		s, ok = progs.services[e]
	}
	return s, ok
}

// hasFrontend reports whether this host has a service at the address.
func (progs *programs) hasFrontend(a datapathAddr) bool {
	_, tcp := progs.services[datapathEndpoint{Addr: a, Protocol: protocolTCP, Fragment: 1}]
	_, udp := progs.services[datapathEndpoint{Addr: a, Protocol: protocolUDP, Fragment: 1}]
	return tcp || udp
}

// hasNewEndpoints reports whether this host has an endpoint of its own that it did not have before.
func (progs *programs) hasNewEndpoints(before map[datapathEndpoint]datapathService) bool {
	for e, s := range progs.services {
		if _, known := before[e]; !known && s.TakenOver == 0 {
			return true
		}
	}
	return false
}

// key converts an endpoint to a key of the datapath.
func (e endpoint) key() datapathEndpoint {
	k := datapathEndpoint{Addr: encodeAddr(e.addr), Port: htons(e.port), Protocol: e.protocol}
	if e.fragment {
		k.Fragment = 1
	}
	return k
}

// heldTCP is the protocol in those keys of the map arrivals that record a TCP flow whose segments were dropped during a
// hold. It is HELD_TCP of maps.h.
const heldTCP = unix.IPPROTO_RAW

// TakeHeldFlows returns and forgets the TCP flows to these addresses whose segments the programs have dropped during a
// hold, since the flows were unknown. The record is a cache, so some may be missing.
func (dp *Datapath) TakeHeldFlows(addrs []netip.Addr) (flows []dpr.FlowKey) {
	dp.mu.Lock()
	defer dp.mu.Unlock()
	if dp.closed {
		return nil
	}
	var key datapathFlowKey
	var held []datapathFlowKey
	arrivals := dp.progs.objects.Arrivals
	for each := arrivals.Iterate(); each.Next(&key, new(uint32)); {
		if key.Protocol == heldTCP && subnet.Covered(addrs, key.Frontend.addr()) {
			held = append(held, key)
		}
	}
	for _, key := range held {
		flows = append(flows, key.decode())
		_ = arrivals.Delete(&key)
	}
	return flows
}
