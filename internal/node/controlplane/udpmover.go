package controlplane

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/rpc"
)

// A udpMover moves the UDP flows that must leave their hosts. Only a flow's serving host sees the replies, so the mover asks
// the hosts, in the background.
type udpMover struct {
	self   string // this host's ID
	engine *dpr.Engine
	flows  *flowsync.Syncer
	tasks  *tasks

	releaseAt      map[hostService]time.Time // when to ask next for the flows that were never answered
	moveUnservedAt time.Time                 // when to ask next for the flows of removed services
	asking         sync.Map                  // has a key for each call of goAsk that is under way
}

// move starts the requests that are due. toSpread is the result of pickers.Builder.TakeDue.
func (m *udpMover) move(st *loopState, toSpread map[string][]string, now time.Time) {
	m.moveUnreplied(st, now)
	m.spreadUnreplied(st, toSpread)
	m.moveUnserved(st, now)
}

// releaseRequest returns the request for a service's flows at this host's frontends.
func releaseRequest(st *loopState, service string) flowsync.ReleaseRequest {
	return flowsync.ReleaseRequest{Service: service, Frontends: datapath.Frontends(st.applied.Services)}
}

func releaseTarget(st *loopState, host string) rpc.Target {
	return rpc.Target{ID: host, Addr: st.applied.Peers[host].Node, Lane: rpc.ClientLane}
}

// A hostService names one service on one host.
type hostService struct{ host, service string }

// releaseInterval is how often a host, such as one that drains, is asked to give up the UDP flows that its server has never
// answered. The first request waits as long, so that the server can answer the flows that began just before the drain.
const releaseInterval = 1400 * time.Millisecond

// moveUnreplied asks each host in loopState.UDPDrains to give up the UDP flows which its server has never answered, so that
// they are placed anew. It asks once in releaseInterval at most.
//
// Such a flow has no session to lose. Its sender may never pause, as with syslog, and would keep a drain from finishing.
func (m *udpMover) moveUnreplied(st *loopState, now time.Time) {
	last := m.releaseAt
	m.releaseAt = make(map[hostService]time.Time)
	for _, d := range st.UDPDrains {
		key := hostService{host: d.Host, service: d.Service}
		m.releaseAt[key] = cmp.Or(last[key], now.Add(releaseInterval))
		mayHaveFlows := d.HasLoad || d.Host == m.self || m.engine.Control().Load.Open(d.Host, d.Service) > 0
		if now.Before(m.releaseAt[key]) || !mayHaveFlows {
			continue
		}
		m.releaseAt[key] = now.Add(releaseInterval)
		from, request := releaseTarget(st, d.Host), releaseRequest(st, d.Service)
		m.goAsk(key, func(ctx context.Context) { m.flows.MoveUnreplied(ctx, st.own, from, request) })
	}
}

// goAsk runs a request for a list of flows in the background, unless the last one with the same key is still under way. Such
// a request gets all the time of a call, since a busy host needs seconds for it. Repetitions would only queue up behind it.
func (m *udpMover) goAsk(key hostService, ask func(context.Context)) {
	if _, isUnderWay := m.asking.LoadOrStore(key, nil); isUnderWay {
		return
	}
	m.tasks.start(func(ctx context.Context) {
		defer m.asking.Delete(key)
		ask(ctx)
	})
}

// unservedWindow is for how long after a reload moveUnserved asks the peers about the UDP services that the reload has
// removed. Those services get no new flows, so one response is enough. The window has room for more requests in case
// some fail.
const unservedWindow = 4 * releaseInterval

// moveUnserved forgets the UDP flows that this host has assigned to a peer which does not serve them. Such flows arise
// if the peer has removed their service or port before this host has heard of that. A live peer is asked if its report
// lacks the service, or if this host has just removed the service or some of its endpoints. It asks once
// in releaseInterval at most.
func (m *udpMover) moveUnserved(st *loopState, now time.Time) {
	if now.Before(m.moveUnservedAt) {
		return
	}
	m.moveUnservedAt = now.Add(releaseInterval)
	services := st.spec.Services
	if now.Sub(st.reconfiguredAt) < unservedWindow {
		services = slices.Concat(services, st.formerServices)
	}
	for i, s := range services {
		if s.Proto != dpr.UDP {
			continue
		}
		isRemovedHere := i >= len(st.spec.Services)
		var peers []rpc.Target
		for _, p := range st.cluster.Peers {
			isRemoved := isRemovedHere || frontends.FindService(p.Member, s.Name) == nil
			if isRemoved && p.State == cluster.Alive && m.engine.Control().Load.Open(p.ID, s.Name) > 0 {
				peers = append(peers, rpc.Target{ID: p.ID, Addr: p.Node, Lane: rpc.ClientLane})
			}
		}
		if len(peers) == 0 {
			continue
		}
		request := releaseRequest(st, s.Name)
		m.goAsk(hostService{service: s.Name}, func(ctx context.Context) { m.flows.MoveUnserved(ctx, peers, request) })
	}
}

// spreadUnreplied places anew, in the background, the unanswered UDP flows of the services to which a host has
// returned. It asks each host that has flows of the service to release the unanswered ones. That may include the
// returned host, which may still count the flows that have left it.
// The policy then chooses once for each flow, so a sender may also move between two other hosts.
func (m *udpMover) spreadUnreplied(st *loopState, toSpread map[string][]string) {
	for service, ids := range toSpread {
		request := releaseRequest(st, service)
		var hosts []rpc.Target
		for _, id := range ids {
			hosts = append(hosts, releaseTarget(st, id))
		}
		m.tasks.start(func(ctx context.Context) {
			// A flow that has just begun is unanswered, too, but its server may be about to answer, and then it must
			// stay. So the server gets time for that.
			flows := m.flows.ListAssigned(service)
			if !cadence.Sleep(ctx, releaseInterval) {
				return
			}
			m.flows.SpreadUnreplied(ctx, st.own, hosts, request, flows)
		})
	}
}
