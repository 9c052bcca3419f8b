package node

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/native"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// Somebody may remove an address from a running host. If it is the node address, the host falls silent,
// and a peer takes over. Any other address gets as much time to return as a missing host. Then this host
// resets the connections that were dialled there. Its kernel would only drop their packets.
//
// With its last address on a network, a host has left that network, and its routes there are gone. So it
// cannot answer the clients that peers hand over either. It takes no new ones, and has the old ones reset.

// farewellPeriods is how many report periods this host answers at a dead address, so that it gets a packet
// from each client. Only that tells the sequence number for the reset.
const farewellPeriods = 6

// An addrWatch follows this host's own addresses. Only one goroutine may call check and reset.
type addrWatch struct {
	n        *Node
	seen     sync.Map     // the time when each address was last on this host
	lost     addrList     // configured, but not on this host
	withheld addrList     // what owned last kept out of the reports
	told     atomic.Value // see losses
}

// An addrList may be read while it is replaced.
type addrList struct{ atomic.Value }

func (l *addrList) get() []netip.Addr {
	list, _ := l.Load().([]netip.Addr)
	return list
}

func (l *addrList) has(a netip.Addr) bool { return slices.Contains(l.get(), a) }

// lastSeen returns when an address was last on this host, or the zero Time if it never was.
func (w *addrWatch) lastSeen(a netip.Addr) time.Time {
	stored, _ := w.seen.Load(a)
	last, _ := stored.(time.Time)
	return last
}

func (w *addrWatch) had(a netip.Addr) bool { return !w.lastSeen(a).IsZero() }

// losses returns what the kernel knows about the addresses that were removed. The map never changes.
func (w *addrWatch) losses() map[netip.Addr]native.Loss {
	losses, _ := w.told.Load().(map[netip.Addr]native.Loss)
	return losses
}

// dead reports whether an address has been lost for so long that its connections are reset.
func (w *addrWatch) dead(a netip.Addr) bool { return w.losses()[a] != native.Awaited }

// deadOf returns the dead addresses in order.
func deadOf(losses map[netip.Addr]native.Loss) []netip.Addr {
	return slices.DeleteFunc(unique(slices.Collect(maps.Keys(losses))), func(a netip.Addr) bool { return losses[a] == native.Awaited })
}

// left reports whether this host has had an address, and now has none on its network.
func (w *addrWatch) left(a netip.Addr) bool {
	network := w.n.host.link().Network(a)
	remains := func(b netip.Addr) bool { return network.Contains(b) && !w.lost.has(b) }
	return w.had(a) && network.IsValid() && !slices.ContainsFunc(append(w.configured(), a), remains)
}

// configured returns the addresses that this host should have.
func (w *addrWatch) configured() []netip.Addr {
	return unique(append(w.n.current.Load().dialled(), w.n.cfg.Addr))
}

// check finds out which addresses are lost and which are dead, and logs changes.
func (w *addrWatch) check(now time.Time) {
	n, own := w.n, w.configured()
	switch lost := n.host.link().Lost(own); {
	case slices.Equal(lost, w.lost.get()):
	case len(lost) > 0:
		w.lost.Store(lost)
		n.cfg.Logger.Warn("configured addresses are no longer on this host: restore them, or change the configuration", "event", "address-gone", "addrs", lost)
	default:
		w.lost.Store(lost)
		n.cfg.Logger.Info("all configured addresses are on this host again", "event", "address-back")
	}
	losses := make(map[netip.Addr]native.Loss)
	for _, a := range own {
		switch {
		case !w.lost.has(a):
			w.seen.Store(a, now)
		case !w.had(a):
		case now.Sub(w.lastSeen(a)) <= deadPeriods*n.cfg.Period:
			losses[a] = native.Awaited
		case w.silent():
			losses[a] = native.Dead
		default:
			losses[a] = native.Diverted
		}
	}
	w.tell(losses, now)
	if !all(w.withheld.get(), w.lost.has) {
		n.wiring.Lock()
		defer n.wiring.Unlock()
		_ = n.introduce(n.current.Load()) // the setup was valid with all of its addresses
	}
}

// owned returns the addresses that reports may list. It leaves out those on this host's networks that it
// has never had, or a peer would take over a mistyped one. The caller holds wiring.
func (w *addrWatch) owned(addrs []netip.Addr) []netip.Addr {
	link := w.n.host.link()
	w.withheld.Store(slices.DeleteFunc(slices.Clone(link.Lost(addrs)), func(a netip.Addr) bool { return w.had(a) || !link.Network(a).IsValid() }))
	return slices.DeleteFunc(addrs, w.withheld.has)
}

// silent reports whether the node address is lost. Then a peer answers at the lost addresses.
func (w *addrWatch) silent() bool { return w.lost.has(w.n.cfg.Addr) }

// tell passes changes to the kernel. If that fails, the dead addresses get more time.
func (w *addrWatch) tell(losses map[netip.Addr]native.Loss, now time.Time) {
	if maps.Equal(losses, w.losses()) {
		return
	}
	dead := deadOf(losses)
	if err := w.n.host.link().MarkLost(losses); err != nil {
		w.n.cfg.Logger.Warn("connections at lost addresses are not reset yet", "addrs", w.lost.get(), "err", err)
		for _, a := range dead {
			w.seen.Store(a, now)
		}
		return
	}
	if w.told.Store(losses); len(dead) > 0 {
		w.n.cfg.Logger.Warn("addresses have not come back, so their connections are reset", "addrs", dead)
	}
}

// onNetwork returns a health check that also fails if this host has left a network of the service.
func (w *addrWatch) onNetwork(s *Service, check health.Check) health.Check {
	return func(ctx context.Context) error {
		if i := slices.IndexFunc(s.Addrs, w.left); i >= 0 {
			return fmt.Errorf("%v is gone: restore it and its routes", s.Addrs[i])
		}
		return check(ctx)
	}
}

// wanted returns the lost addresses that the configuration still names.
func (w *addrWatch) wanted() []netip.Addr {
	named := append(w.n.current.Load().Config.dialled(), w.n.cfg.Addr)
	return slices.DeleteFunc(slices.Clone(w.lost.get()), func(a netip.Addr) bool { return !slices.Contains(named, a) })
}

// reset ends the connections that depend on addresses that have just died. It returns those at which this
// host must answer meanwhile. If another machine answers there, the resets come from that one.
func (w *addrWatch) reset(ctx context.Context, now time.Time) []netip.Addr {
	n, link := w.n, w.n.host.link()
	addrs := slices.DeleteFunc(deadOf(w.losses()), func(a netip.Addr) bool {
		return now.Sub(w.lastSeen(a)) > (deadPeriods+farewellPeriods)*n.cfg.Period
	})
	if len(addrs) == 0 {
		return nil
	}
	all, err := n.Connections()
	if err != nil {
		n.cfg.Logger.Warn("cannot list the connections at lost addresses, so idle ones are not reset", "err", err)
		return nil
	}
	left := slices.DeleteFunc(slices.Clone(addrs), func(a netip.Addr) bool { return !w.left(a) })
	var dialledHere, unanswerable question
	for f := range all {
		near := func(a netip.Addr) bool { return link.Network(a).Contains(f.Dialled.Addr()) }
		switch ends := [2]netip.AddrPort{f.Client, f.Dialled}; {
		case !isOpen(f.State) || len(dialledHere)+len(unanswerable) == maxProvoked:
		case slices.Contains(addrs, f.Dialled.Addr()):
			dialledHere = append(dialledHere, ends)
		case f.Peer == "" && slices.ContainsFunc(left, near):
			unanswerable = append(unanswerable, ends)
		}
	}
	n.provoker.provoke(dialledHere)
	if slices.Contains(addrs, n.cfg.Addr) {
		w.partFromPeers()
	}
	if w.silent() {
		return nil
	}
	w.giveUp(ctx, unanswerable)
	return vacant(ctx, link, addrs)
}

// vacant returns the addresses at which no neighbour answers. It asks for all at once, since each of
// those takes a timeout.
func vacant(ctx context.Context, link native.Link, addrs []netip.Addr) []netip.Addr {
	list := make([]netip.Addr, len(addrs))
	var asking sync.WaitGroup
	for i, a := range addrs {
		asking.Go(func() {
			if !link.Taken(ctx, a) {
				list[i] = a
			}
		})
	}
	asking.Wait()
	return slices.DeleteFunc(list, func(a netip.Addr) bool { return !a.IsValid() })
}

// partFromPeers resets the connections between this host and its peers. If hosts have a network of their
// own, the peers cannot tell the loss from a partition, and would wait for ever.
func (w *addrWatch) partFromPeers() {
	w.forget(func(f *dpr.Carried) bool { return f.Peer != 0 && !w.lost.has(f.Dialled.Addr()) })
	w.n.wiring.Lock()
	defer w.n.wiring.Unlock()
	w.n.abandon(nil, nil)
}

// giveUp asks the peers to reset connections that they have handed to this host.
func (w *addrWatch) giveUp(ctx context.Context, flows question) {
	ctx, cancel := context.WithTimeout(ctx, w.n.cfg.Period)
	defer cancel()
	var asking sync.WaitGroup
	for _, m := range w.n.board.Members(time.Now()) {
		if m.Local || !m.Node.IsValid() || w.n.late(&m) {
			continue
		}
		asking.Go(func() {
			for some := range slices.Chunk(flows, maxQuestions) {
				_ = w.n.ask(ctx, &m, askReset, some, nil) // the next round asks again
			}
		})
	}
	asking.Wait()
}

// givenUp resets the connections that a peer has given up, but only those that it serves.
func (w *addrWatch) givenUp(by string, flows question) {
	listed := make(map[[2]netip.AddrPort]bool, len(flows))
	for _, ends := range flows {
		listed[ends] = true
	}
	if peer := w.n.engine.PeerID(by); peer != 0 {
		w.forget(func(f *dpr.Carried) bool { return f.Peer == peer && listed[[2]netip.AddrPort{f.Client, f.Dialled}] })
	}
}

// forget resets carried connections: without their flows, this host's kernel refuses the clients' packets.
func (w *addrWatch) forget(is func(*dpr.Carried) bool) {
	offload := w.n.host.offload
	if offload == nil {
		return
	}
	var forgotten question
	for f := range offload.Flows() {
		if f.Proto == dpr.TCP && is(&f) {
			offload.Forget(&f)
			forgotten = append(forgotten, [2]netip.AddrPort{f.Client, f.Dialled})
		}
	}
	w.n.provoker.provoke(forgotten)
}

// refused consumes a segment for a dead address, and reports whether it did. It resets both ends of the
// connection. If the server expects another sequence number it asks the client, whose reset passes (RFC
// 5961, section 3.2).
func (w *addrWatch) refused(p *dpr.Packet) bool {
	var h header.Packet
	if len(w.losses()) == 0 || w.silent() || h.ParseFrame(p.Bytes()) != header.OK || h.Proto != header.ProtoTCP || !w.dead(h.Destination().Addr()) {
		return false
	}
	client, dialled := h.Source(), h.Destination()
	if h.TCPFlags&(header.ACK|header.RST) == header.ACK && unicast(client.Addr()) {
		// If a device is gone, the router reports it.
		_, _ = w.n.host.Replies.Write([]dpr.Packet{bare(dialled, client, header.RST, h.Ack)})
		_, _ = w.n.host.Device.Write([]dpr.Packet{bare(client, dialled, header.RST, h.Seq)})
	}
	return true
}

// A reportSocket sends nothing while this host lacks its node address. The kernel would choose another
// source, and peers would never take over from a host that they cannot reach.
type reportSocket struct {
	loadinfo.PacketConn
	own *addrWatch
}

func (s reportSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	if s.own.silent() {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}
