package node

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// Somebody may remove an address from a running host. If it is the node address, the host falls silent,
// and a peer takes over. Any other address gets as much time to return as a missing host. Then this host
// resets the connections that were dialled there. Its kernel would only drop their packets.
//
// Routes vanish with the last address on a network. Then this host cannot answer clients that peers have
// handed over either. It takes no new ones, and has their entry hosts reset the old ones.

// farewellPeriods is how many report periods this host answers at a dead address, so that it gets a packet
// from each client. Only that tells the sequence number for the reset.
const farewellPeriods = 6

// An addrWatch follows this host's own addresses. Only one goroutine may call check and mourn.
type addrWatch struct {
	n    *Node
	seen map[netip.Addr]time.Time // when each was last on an interface; some are only routed here

	lost      addrList // configured, but on no interface
	routeless addrList // lost, with the routes to their network
	dead      addrList // lost for so long that their connections are reset
}

// An addrList may be read while it is replaced.
type addrList struct{ atomic.Value }

func (l *addrList) get() []netip.Addr {
	list, _ := l.Load().([]netip.Addr)
	return list
}

func (l *addrList) has(a netip.Addr) bool { return slices.Contains(l.get(), a) }

// check finds out which addresses are lost and which are dead, and logs changes.
func (w *addrWatch) check(now time.Time) {
	n := w.n
	own := unique(append(n.current.Load().dialled(), n.cfg.Addr))
	switch lost := n.host.link().Lost(own); {
	case slices.Equal(lost, w.lost.get()):
	case len(lost) > 0:
		w.lost.Store(lost)
		n.cfg.Logger.Warn("configured addresses are no longer on this host: restore them, or change the configuration", "event", "address-gone", "addrs", lost)
	default:
		w.lost.Store(lost)
		n.cfg.Logger.Info("all configured addresses are on this host again", "event", "address-back")
	}
	var routeless, dead []netip.Addr
	for _, a := range own {
		switch last, was := w.seen[a]; {
		case !w.lost.has(a), was && w.lost.has(n.cfg.Addr):
			w.seen[a] = now
		case was:
			if !w.reaches(a) {
				routeless = append(routeless, a)
			}
			if now.Sub(last) > deadPeriods*n.cfg.Period {
				dead = append(dead, a)
			}
		}
	}
	w.routeless.Store(routeless)
	if !slices.Equal(dead, w.dead.get()) {
		w.divert(dead, now)
	}
}

// reaches reports whether this host has a route to an address.
func (w *addrWatch) reaches(a netip.Addr) bool {
	_, err := w.n.host.datapath().PathMTU(a)
	return err == nil
}

// withRoutes returns a health check that also fails if the service has lost an address and its routes.
func (w *addrWatch) withRoutes(s *Service, check health.Check) health.Check {
	return func(ctx context.Context) error {
		if i := slices.IndexFunc(s.Addrs, w.routeless.has); i >= 0 {
			return fmt.Errorf("%v is gone, and so is the route to its clients: restore both", s.Addrs[i])
		}
		return check(ctx)
	}
}

// divert makes the packets for dead addresses come to refused. If that fails, the addresses get more time.
func (w *addrWatch) divert(dead []netip.Addr, now time.Time) {
	if err := w.n.host.link().Divert(dead); err != nil {
		w.n.cfg.Logger.Warn("connections at lost addresses are not reset yet", "addrs", dead, "err", err)
		for _, a := range dead {
			w.seen[a] = now
		}
		return
	}
	if w.dead.Store(dead); len(dead) > 0 {
		w.n.cfg.Logger.Warn("addresses have not come back, so their connections are reset", "addrs", dead)
	}
}

// mourn provokes the clients at addresses that have just died. It returns those at which this host must
// answer meanwhile. If an address has moved to another machine, the resets come from there.
func (w *addrWatch) mourn(ctx context.Context, now time.Time) []netip.Addr {
	n := w.n
	addrs := slices.DeleteFunc(slices.Clone(w.dead.get()), func(a netip.Addr) bool {
		return now.Sub(w.seen[a]) > (deadPeriods+farewellPeriods)*n.cfg.Period
	})
	if len(addrs) == 0 {
		return nil
	}
	all, err := n.Connections()
	if err != nil {
		n.cfg.Logger.Warn("cannot list the connections at lost addresses, so idle ones are not reset", "err", err)
		return nil
	}
	var dialledHere, unanswerable question
	for f := range all {
		switch ends := [2]netip.AddrPort{f.Client, f.Dialled}; {
		case !isOpen(f.State) || len(dialledHere)+len(unanswerable) == maxProvoked:
		case slices.Contains(addrs, f.Dialled.Addr()):
			dialledHere = append(dialledHere, ends)
		case f.Peer == "" && len(w.routeless.get()) > 0 && !w.reaches(f.Client.Addr()):
			unanswerable = append(unanswerable, ends)
		}
	}
	n.provoker.provoke(dialledHere)
	w.giveUp(ctx, unanswerable)
	return slices.DeleteFunc(addrs, func(a netip.Addr) bool { return n.host.link().Taken(ctx, a) })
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

// givenUp resets the connections that a peer has given up, but only those that it serves. Without their
// flows, this host's kernel refuses the clients' packets.
func (w *addrWatch) givenUp(by string, flows question) {
	offload, peer := w.n.host.offload, w.n.engine.PeerID(by)
	if offload == nil || peer == 0 {
		return
	}
	listed := make(map[[2]netip.AddrPort]bool, len(flows))
	for _, ends := range flows {
		listed[ends] = true
	}
	var forgotten question
	for f := range offload.Flows() {
		if ends := [2]netip.AddrPort{f.Client, f.Dialled}; f.Peer == peer && f.Proto == dpr.TCP && listed[ends] {
			offload.Forget(&f)
			forgotten = append(forgotten, ends)
		}
	}
	w.n.provoker.provoke(forgotten)
}

// refused consumes a segment for a dead address, and reports whether it did. It resets both ends of the
// connection. If the server expects another sequence number it asks the client, whose reset passes (RFC
// 5961, section 3.2).
func (w *addrWatch) refused(p *dpr.Packet) bool {
	var h header.Packet
	if len(w.dead.get()) == 0 || h.ParseFrame(p.Bytes()) != header.OK || h.Proto != header.ProtoTCP || !w.dead.has(h.Destination().Addr()) {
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
	if s.own.lost.has(s.own.n.cfg.Addr) {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}
