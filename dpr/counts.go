package dpr

import (
	"fmt"
	"maps"
	"sync/atomic"
	"time"
	"weak"

	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
)

// Live returns a count of the service's flows on a host, for lb.Host.Live. It is always up to date. Live may be
// called before the host is a peer, or the service exists. After either was removed and has come back, call it again.
//
// For a peer, it is the number of flows that the engine has redirected to it, less those that it has seen end. Only
// differences mean something: flows that time out, or whose peer leaves, are never subtracted.
// The method fits loadinfo.TableConfig.Live.
//
// The empty host is this one. Its count is the number of open flows in the table that are served here, whichever host
// is their entry host, as loadinfo.LocalService.Conns wants it. A node counts its sockets instead, and has the result
// in its status.
func (e *Engine) Live(host, service string) lb.Gauge {
	e.mu.Lock()
	defer e.mu.Unlock()
	if host == "" {
		return lb.GaugeOf(&e.serviceStateOf(service).local.open)
	}
	return lb.GaugeOf(&e.store.Counters(host, service).Live)
}

// serviceStateOf returns the state of the service with this name, which need not exist yet.
func (e *Engine) serviceStateOf(service string) *serviceState {
	if e.stateByName[service] == nil {
		e.stateByName[service] = &serviceState{local: flowCounters{Counters: e.store.Counters("", service), onCountChange: &e.onCountChange}}
	}
	return e.stateByName[service]
}

// OpenFlows returns the number of the service's flows that were redirected to the host, are still open and are in the
// table; 0 if the host is not a peer.
func (e Control) OpenFlows(host, service string) int {
	e.mu.Lock()
	defer e.mu.Unlock()
	v := e.view.Load()
	p := v.peer(v.ids[host])
	index, known := e.serviceIndex[service]
	if p == nil || !known || int(index) >= len(p.count) { // or the service was refused
		return 0
	}
	return int(p.count[index].total())
}

// attachCounters gives each peer of v counters for each service index. Counters belong to one PeerID: batches that
// still know an earlier peer of the same name do not count in them. Those of a service that is gone stay for its flows,
// until its index or the Offload's counters go to another service.
func (e *Engine) attachCounters(v *view) {
	for slot := range v.peers {
		p := &v.peers[slot]
		if p.id == 0 {
			continue
		}
		count := make([]*flowCounters, len(v.services))
		copy(count, p.count)
		for i, s := range v.services {
			if s != nil {
				if shared := e.store.Counters(p.name, s.Name); count[i] == nil || count[i].Counters != shared {
					count[i] = &flowCounters{Counters: shared}
				}
			} else if count[i] == nil {
				count[i] = &flowCounters{Counters: new(tracking.Counters)}
			}
		}
		p.count = count
	}
	maps.DeleteFunc(e.ownCounters, func(_ hostService, c weak.Pointer[tracking.Counters]) bool { return c.Value() == nil })
}

type hostService struct{ host, service string }

// SetSocketCounts tells the engine where this host's own connections of a TCP service are counted, so that ServingGauge
// is right.
func (e Control) SetSocketCounts(service string, s tracking.SocketCounts) error {
	for _, have := range e.view.Load().services {
		if have != nil && have.Name == service {
			have.load.sockets.Store(&s)
			return nil
		}
	}
	return fmt.Errorf("dpr: there is no service %q", service)
}

// ServingGauge returns the number of open connections of the service that this host serves. Point lb.Host.Live of this
// host to it. The engine updates it before each choice, in RefreshCounts and in Tick. It is zero if there is no such
// service.
//
// For a TCP service it is the count of SetSocketCounts. If that includes Opened, connections
// that were chosen for this host but are not yet established are added: in a burst of SYNs
// each must see those before it, or the whole burst stays here. For a UDP service, and for
// TCP without SetSocketCounts, it is the number of the engine's entries.
func (e Control) ServingGauge(service string) lb.Gauge {
	for _, s := range e.view.Load().services {
		if s != nil && s.Name == service {
			return lb.GaugeOf(&s.load.serving)
		}
	}
	return lb.Gauge{}
}

// localLoad counts what this host serves of a service.
type localLoad struct {
	serving atomic.Int32
	sockets atomic.Pointer[tracking.SocketCounts]
	// minGap and lastMinGap are the least difference between connections chosen for this host and connections opened,
	// in this window of time and in the one before. That many will never open.
	window             atomic.Int64
	minGap, lastMinGap atomic.Int32
}

// handshakeTime is the length of a window. It is far longer than any handshake, so that at
// some moment of a window few connections are under way. And it is short enough that a
// flood of SYNs without handshakes is soon forgotten.
const handshakeTime = time.Second

// refreshServing updates the service's serving count.
func (s *service) refreshServing(now time.Duration) {
	sockets := s.load.sockets.Load()
	switch {
	case sockets == nil:
		s.load.serving.Store(s.local.total())
	case sockets.Opened == nil:
		s.load.serving.Store(sockets.Live.Load())
	default:
		chosen := uint32(s.count.served.Load()+s.count.redirectedIn.Load()) + s.local.RedirectedIn.Load() + s.local.QuotaUsed.Load()
		pending := s.load.pendingHandshakes(int32(chosen-sockets.Opened.Load()), now)
		s.load.serving.Store(sockets.Live.Load() + pending)
	}
}

// pendingHandshakes returns how many connections are about to be established. gap is the number that
// were chosen but have not been established. Goroutines that run this at once may each
// begin a new window, which makes the count wrong by a few connections for one window.
func (o *localLoad) pendingHandshakes(gap int32, now time.Duration) int32 {
	if begin := o.window.Load(); int64(now)-begin > int64(handshakeTime) {
		o.lastMinGap.Store(o.minGap.Load())
		o.minGap.Store(gap)
		o.window.Store(int64(now))
	}
	if gap-o.minGap.Load() < 0 {
		o.minGap.Store(gap)
	}
	return max(gap-o.minGap.Load(), gap-o.lastMinGap.Load(), 0)
}

// OnCountChange makes the engine call f once, when a flow in its table that this host serves next begins or ends. f runs
// on the packet path, and must neither block nor call the engine. Nil withdraws it.
func (e Control) OnCountChange(f *func()) { e.onCountChange.Store(f) }

// UnevictableFlows returns the number of flows in the table that cannot be evicted.
func (e Control) UnevictableFlows() int {
	sum := e.table.Len()
	for _, class := range e.evictionOrder() {
		sum -= e.table.Count(class)
	}
	return max(sum, 0)
}
