package bpf

import (
	"math"
	"net/netip"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// setEndpoints sets the services, and the holds at their addresses, rounded down to a tick. A hold ends by itself,
// even without this process.
func (dp *Datapath) setEndpoints(services []dpr.Service, holds map[netip.Addr]time.Time) error {
	now := dp.router.now()
	deadlines := make(map[datapathAddr]uint32, len(holds))
	for a, end := range holds {
		until := uint32(0)
		if d := time.Until(end); d > 0 {
			until = uint32(min((now+uint64(d))/uint64(tick), math.MaxUint32))
		}
		// Packets from peers are held until the longest hold ends, since the address may belong to
		// another host by then.
		dp.router.holdRedirected(until)
		deadlines[encodeAddr(a)] = until
	}
	return dp.progs.setServices(services, deadlines)
}

// heldTCP is HELD_TCP of maps.h.
const heldTCP = unix.IPPROTO_RAW

// TakeHeldFlows returns and forgets the TCP flows whose packets were held at the addresses, as far as there was
// room to record them.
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
