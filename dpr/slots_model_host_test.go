package dpr_test

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab/fakekernel"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/lb"
)

// This file has the hosts of the model of connection slots. Each is an engine on the datapath in user space, and a kernel
// that outlives it. The test does the work of the control plane.

const numSlotHosts = 3

type slotHost struct {
	*slotWorld
	index      int
	name       string
	addrs      []netip.Addr // by family
	limit      int
	isDraining bool
	kernel     *fakekernel.Rules
	server     *slotServer

	router      *fakekernel.Datapath // nil while none runs
	routerSince time.Duration
	policy      fixedPolicy
	buffer      []dpr.Packet

	blockedSince time.Duration // see checkFreeSlots
	placedAt     time.Duration // when any server last admitted a client that has dialled this host
	// isDoubtedBy says, for each entry host, that one of its clients has repeated a SYN that this host had answered. Its
	// queue may then take this host for full, and gets no invitation unless this host has said so itself.
	isDoubtedBy [numSlotHosts]bool
}

func newSlotHost(w *slotWorld, index int) *slotHost {
	h := &slotHost{
		slotWorld: w, index: index, name: fmt.Sprint("h", index), limit: w.Limits[index],
		addrs:  []netip.Addr{netip.MustParseAddr(fmt.Sprint("198.51.100.", 10+index)), netip.MustParseAddr(fmt.Sprint("2001:db8:f::", 10+index))},
		kernel: fakekernel.NewRules(), policy: sendTo("self"), buffer: dpr.NewPackets(1, 128),
	}
	h.server = newSlotServer(h)
	return h
}

func (h *slotHost) services() []dpr.Service {
	return []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: h.addrs}}
}

func (h *slotHost) startRouter() {
	var err error
	h.router, err = fakekernel.Open(h.kernel, h.server)
	require.NoError(h.t, err)
	_, err = h.router.NewEngine(dpr.Config{Services: h.services(), MaxFlows: 2048, Shards: 1, Seed: [16]byte{1}})
	require.NoError(h.t, err)
	h.routerSince = h.now
	h.server.noteRouterStart()
	h.configure()
	h.scanSockets(h.router)
	require.NoError(h.t, h.router.AdoptHalfClosed(isNeverLocal))
	h.tick(h.router)
}

func (h *slotHost) stopRouter() {
	if h.router == nil {
		return
	}
	require.NoError(h.t, h.router.Close())
	require.NoError(h.t, h.router.Engine.Close())
	h.router = nil
	h.server.noteRouterStop()
}

// configure tells the router how things are.
func (h *slotHost) configure() {
	if h.router == nil {
		return
	}
	engine := h.router.Engine
	state := datapath.State{Services: h.services()}
	state.Treatments = map[string]datapath.Treatment{"web": {NeedsRouter: true, MaxConnections: h.limit}}
	state.RenewsWait = true
	snapshot := new(lb.Snapshot)
	for _, other := range h.hosts {
		host := lb.Host{ID: other.name, Weight: 1}
		if other.isDraining {
			host.Flags = lb.Draining
		}
		if other == h {
			host.Flags |= lb.Local
		} else {
			host.Feed.Live = engine.Live(other.name, "web")
			state.Peers = append(state.Peers, h.describePeer(other))
		}
		snapshot.Hosts = append(snapshot.Hosts, host)
	}
	require.NoError(h.t, engine.Control().SetPeers(state.Peers))
	require.NoError(h.t, engine.Control().Placement.SetSnapshot("web", h.policy, snapshot, &control.Constraints{MaxConnections: h.limit}, h.date()))
	require.NoError(h.t, h.router.Apply(state))
}

func (h *slotHost) describePeer(other *slotHost) dpr.Peer {
	peer := dpr.Peer{Name: other.name, Mode: h.Mode, Addrs: other.addrs, RoundTrip: 2 * h.delay(h, other)}
	for family, frontend := range other.addrs {
		peer.Counterparts = append(peer.Counterparts, dpr.Counterpart{Service: "web", Frontend: frontend, Local: h.addrs[family]})
	}
	return peer
}

// tick does the periodic work of a router, for as long as it runs.
func (h *slotHost) tick(router *fakekernel.Datapath) {
	if h.router == router {
		router.Heartbeat()
		router.Engine.Tick(h.date())
		h.sendQueries()
		h.after(cadence.Period, func() { h.tick(router) })
	}
}

func isNeverLocal(netip.Addr) bool { return false }

func (h *slotHost) scanSockets(router *fakekernel.Datapath) {
	if h.router == router {
		_, err := router.AdoptConnections(isNeverLocal)
		require.NoError(h.t, err)
		h.after(5*time.Second, func() { h.scanSockets(router) })
	}
}

func (h *slotHost) sendQueries() {
	router := h.router
	queries := router.Engine.Control().Queries.Take()
	slices.SortFunc(queries, func(a, b control.FlowQuery) int { return a.Client.Compare(b.Client) }) // the same order in each run
	for _, q := range queries {
		peer := h.peerOf(q.Peer)
		h.carry(h.delay(h, peer), func() {
			if peer.router == nil {
				return
			}
			states := make([]control.SocketState, 1)
			require.NoError(h.t, peer.router.Engine.Control().Queries.Respond([]dpr.FlowKey{q.FlowKey}, states))
			h.carry(h.delay(h, peer), func() {
				if h.router == router {
					router.Engine.Control().Queries.Resolve(q, states[0], h.date())
				}
			})
		})
	}
}

func (h *slotHost) peerOf(id dpr.PeerID) *slotHost {
	for _, other := range h.hosts {
		if other != h && h.router.Engine.PeerID(other.name) == id {
			return other
		}
	}
	h.t.Fatalf("%v: %s has no peer %v", h.now, h.name, id)
	return nil
}

// arrive takes a packet from the network.
func (h *slotHost) arrive(b []byte) {
	h.noteArrival(segmentOf(b))
	verdict := h.kernel.Arrive(b)
	if verdict&fakekernel.Captured != 0 {
		h.process(b, nil, 0)
	}
	if verdict&fakekernel.Passed != 0 {
		h.server.receive(segmentOf(b))
	}
}

// leave takes a segment from the host's stack.
func (h *slotHost) leave(s slotSegment) {
	b := s.bytes()
	verdict := h.kernel.Leave(b)
	if verdict&fakekernel.Captured != 0 {
		h.process(b, nil, 0)
	}
	if verdict&fakekernel.Passed != 0 {
		h.sendToClient(s)
	}
}

// process gives the engine a packet, from the tunnel of a peer unless that is nil.
func (h *slotHost) process(b []byte, from *slotHost, mode dpr.ForwardingMode) {
	if h.router == nil {
		return
	}
	p := &h.buffer[0]
	*p = dpr.Packet{Buf: p.Buf, Off: dpr.Headroom, Len: copy(p.Buf[dpr.Headroom:], b), FromMode: mode}
	if from != nil {
		p.From = h.router.Engine.PeerID(from.name)
	}
	h.router.Engine.Process(h.buffer, h.date())
	h.t.Logf("%v: %s gets %v: %v", h.now, h.name, segmentOf(b), p.Verdict)
	if s := segmentOf(b); p.Verdict == dpr.Drop && h.byPort[s.from] != nil {
		h.server.noteDropped(s)
	}
	h.obey(p)
	select {
	case <-h.router.Engine.Control().Queries.Urgent():
		h.sendQueries()
	default:
	}
}

func (h *slotHost) sendDeferred() {
	for h.router != nil && h.router.Engine.TakeDeferred(h.buffer, h.date()) > 0 {
		h.t.Logf("%v: %s sends %v: %v", h.now, h.name, segmentOf(h.buffer[0].Bytes()), h.buffer[0].Verdict)
		h.obey(&h.buffer[0])
	}
}

// obey carries out the verdict of a packet.
func (h *slotHost) obey(p *dpr.Packet) {
	switch p.Verdict {
	case dpr.ToStack, dpr.ToNetwork:
		_, err := h.router.Filter(slotTUN{host: h}).Write([]dpr.Packet{*p})
		require.NoError(h.t, err)
	case dpr.ToPeer:
		h.sendToPeer(slices.Clone(p.Bytes()), h.peerOf(p.Peer), p.Mode)
	}
}

// A slotTUN is the device by which a router gives packets to its kernel. Nobody reads or closes it.
type slotTUN struct {
	dpr.Device
	host *slotHost
}

func (d slotTUN) Write(pkts []dpr.Packet) (int, error) {
	for _, p := range pkts {
		if s := segmentOf(p.Bytes()); p.Verdict == dpr.ToStack {
			d.host.server.receive(s)
		} else {
			d.host.sendToClient(s)
		}
	}
	return len(pkts), nil
}

func (h *slotHost) sendToPeer(b []byte, peer *slotHost, mode dpr.ForwardingMode) {
	var hdr header.Packet
	hdr.Parse(b)
	if hdr.RefusesSYN() && header.TCP(b[hdr.L4:]).Urgent() == fullUrgent {
		h.checkFull()
		h.isDoubtedBy[peer.index] = false
	}
	h.carry(h.delay(h, peer), func() {
		if mode == dpr.L2 {
			peer.arrive(b)
			return
		}
		peer.noteArrival(segmentOf(b))
		peer.process(b, h, mode)
	})
}

// noteArrival looks at a segment that has reached the host, whatever becomes of it.
func (h *slotHost) noteArrival(s slotSegment) {
	if s.flags != syn {
		h.server.noteACK(s)
		return
	}
	c := h.byISN[s.seq]
	if c.entry == h && h.router != nil {
		c.noteHeard()
		if c.wasAdmitted() && c.admittedBy != h {
			c.admittedBy.isDoubtedBy[h.index] = true
		}
		h.choose(c.chosen)
	}
	c.isSYNLost = h.router == nil
}

// choose makes the policy choose a host, or the next one that does not drain.
func (h *slotHost) choose(index int) {
	for h.hosts[index].isDraining {
		index = (index + 1) % numSlotHosts
	}
	id := h.hosts[index].name
	if index == h.index {
		id = "self"
	}
	h.policy.id.Store(&id)
}
