package node

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/flowstate"
	"github.com/carom-dpr/carom/internal/frontends"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/tracking"
)

// The engine binds the clients of a persistent service to hosts, by templates. The node keeps these alive while their
// clients have connections, and sends a copy of each to one peer. Whoever syncs flows at an address also fetches its
// templates, so restarts, takeovers and returns need no code of their own. A file helps where no peer can.

const (
	// Connections are listed renewalsPerPersistence times in the shortest Persistence, and at least once in
	// maxRenewalInterval. A template outlasts its time by at most two such intervals.
	renewalsPerPersistence = 8
	maxRenewalInterval     = 30 * time.Second
	// The pause after a listing or a round of copies is at least templatePauseFactor times as long as that work.
	templatePauseFactor = 20
	// maxTemplates is how many templates fit into a request or a response, even with IPv6.
	maxTemplates = 1 << 17
	// maxChunk limits the templates or addresses in one request.
	maxChunk = 4096
	// callTimeout is how long a peer may take to store copies.
	callTimeout = 5 * time.Second
)

// isSyncing reports whether peers may know of flows at this host's addresses that it does not.
func (v *view) isSyncing() bool { return v.joining || len(v.cluster.Hold) > 0 }

// shortestPersistence returns 0 if no service is persistent.
func (s *setup) shortestPersistence() (d time.Duration) {
	for i := range s.Services {
		if p := s.Services[i].Persistence; p > 0 {
			d = min(cmp.Or(d, p), p)
		}
	}
	return d
}

// BoundTo implements [Node.BoundTo].
func (n *router) BoundTo(proto dpr.Proto, client netip.Addr, frontend netip.AddrPort) (host string, isBound bool) {
	c, isBound := n.engine.Control().FindTemplate(cmp.Or(proto, dpr.TCP), dpr.FlowKey{Client: netip.AddrPortFrom(client, 0), Frontend: frontend})
	if !isBound {
		return "", false
	}
	return cmp.Or(c.ID, n.cfg.ID), true
}

// A templateWorker holds the state that only the goroutine of maintainTemplates uses.
type templateWorker struct {
	*router
	listed, listAt time.Time // when connections were last listed, and when they may be again
	setup          *setup    // that of the last listing
	wasChanging    bool
	incarnations   map[string]uint64    // those of the replica peers
	sent           map[string]time.Time // by peer: it has all templates that were last used before this time
}

// maintainTemplates renews, expires and copies templates until ctx is done. It sleeps while no service is persistent.
func (n *router) maintainTemplates(ctx context.Context) error {
	w := &templateWorker{router: n}
	for {
		select {
		case <-n.persistent:
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownCallTimeout)
			defer cancel()
			w.sendCopies(last)
			w.save()
			return nil
		}
		for s := n.current.Load(); s.shortestPersistence() > 0 && ctx.Err() == nil; s = n.current.Load() {
			w.restore()
			w.renew(s)
			took := w.sendCopies(ctx)
			cadence.Sleep(ctx, cadence.Wait(time.Now(), max(loadinfo.DefaultPeriod, templatePauseFactor*took)))
		}
		if ctx.Err() == nil {
			n.engine.Control().ExpireTemplates(time.Now())
		}
	}
}

// renew lists the connections if that is due, renews their templates, expires the others, and saves the rest. While flows are being
// restored or services change, and once more afterwards, it is always due, so that their clients are soon bound.
func (w *templateWorker) renew(s *setup) {
	began, engine := time.Now(), w.engine.Control()
	interval := min(s.shortestPersistence()/renewalsPerPersistence, maxRenewalInterval)
	isChanging := w.view.Load().isSyncing() || s != w.setup
	isDue := began.Sub(w.listed) >= interval || isChanging || w.wasChanging
	if !isDue || began.Before(w.listAt) {
		return
	}
	flows, err := w.Connections()
	if err != nil {
		return // no template expires until they can be listed
	}
	for f := range flows {
		if !f.PeerGone && f.State != flowstate.Embryonic && f.State != flowstate.Closed {
			engine.RenewTemplate(f.Proto, f.FlowKey, f.Peer, began)
		}
	}
	if !w.listed.IsZero() {
		engine.ExpireTemplates(w.listed) // a connection that was seen then may have ended only now
	}
	w.save()
	w.listed, w.listAt = began, began.Add(templatePauseFactor*time.Since(began))
	w.setup, w.wasChanging = s, isChanging
}

// sendCopies sends the replica peers the templates that were used since they last got some, and returns the
// time that it took to find these.
func (w *templateWorker) sendCopies(ctx context.Context) (took time.Duration) {
	began, s, out := time.Now(), w.current.Load(), w.view.Load().cluster
	if s.shortestPersistence() == 0 {
		return 0
	}
	replicas, frontends := findReplicaPeers(s, out), s.frontendAddrs()
	for i := range out.Peers {
		frontends = append(frontends, out.Peers[i].Takeover.Addrs...)
	}
	if !maps.Equal(replicas.incarnations, w.incarnations) { // some have lost their copies, or get those of others
		w.incarnations, w.sent = replicas.incarnations, make(map[string]time.Time)
	}
	due := make(map[*cluster.Peer][]tracking.Template)
	for t := range w.engine.Control().Templates(began) {
		used := began.Add(cadence.Period - t.Idle) // the time is taken a little before it is stored
		if p := replicas.peerFor(&t); p != nil && used.After(w.sent[p.ID]) && subnet.Covered(frontends, t.Frontend) {
			due[p] = append(due[p], t)
		}
	}
	took = time.Since(began)
	var sending sync.WaitGroup
	reached := make(chan string, len(due))
	for p, list := range due {
		sending.Go(func() {
			if w.sendTemplates(ctx, p.Member, list, began) == nil {
				reached <- p.ID
			}
		})
	}
	sending.Wait()
	for range len(reached) {
		w.sent[<-reached] = began
	}
	return took
}

// replicaPeers are the peers that store copies of templates.
type replicaPeers struct {
	incarnations map[string]uint64 // by ID
	byHash       map[uint32]*cluster.Peer
	next         map[string]*cluster.Peer // by service: the next one after this host that has it
}

func findReplicaPeers(s *setup, out *cluster.Output) replicaPeers {
	h := replicaPeers{make(map[string]uint64), make(map[uint32]*cluster.Peer), make(map[string]*cluster.Peer)}
	for i := range out.Peers {
		p := &out.Peers[i]
		if p.State != cluster.Alive || p.Reported == loadinfo.Joining {
			continue
		}
		h.incarnations[p.ID], h.byHash[uint32(loadinfo.HashHost(p.ID))] = p.Incarnation, p
		for j := range s.Services {
			if name := s.Services[j].Name; isServing(p.Member, name) && (h.next[name] == nil || precedesInRing(p.ID, h.next[name].ID, s.ID)) {
				h.next[name] = p
			}
		}
	}
	return h
}

// peerFor returns the peer that stores a template's copy, or nil. If possible that is its serving host, whose
// death makes it useless anyway.
func (h replicaPeers) peerFor(t *tracking.Template) *cluster.Peer {
	return cmp.Or(h.byHash[t.Host], h.next[t.Service])
}

// precedesInRing reports whether the ID a is before b, in a ring that begins after the ID self.
func precedesInRing(a, b, self string) bool {
	if (a > self) != (b > self) {
		return a > self
	}
	return a < b
}

// sendTemplates gives a peer copies of templates, whose Idle was measured at the given time.
func (n *router) sendTemplates(ctx context.Context, peer *loadinfo.Member, list []tracking.Template, at time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for chunk := range slices.Chunk(list, maxChunk) {
		if err := n.channel.Call(ctx, control.Target{ID: peer.ID, Addr: peer.Node, Lane: control.ClientLane}, pathStoreTemplates, groupTemplates(chunk, time.Since(at)), nil); err != nil {
			return err
		}
	}
	return nil
}

// A templateGroup holds templates in an RPC that differ only in their clients.
type templateGroup struct {
	templateGroupKey
	Clients []netip.Addr `json:"clients"`
	// Idle has each client's idle time, in milliseconds.
	Idle []uint32 `json:"idle"`
}

type templateGroupKey struct {
	Service  string     `json:"service"`
	Frontend netip.Addr `json:"frontend"`
	Host     uint32     `json:"host"`
	Guessed  bool       `json:"guessed,omitempty"`
}

// groupTemplates encodes templates. ago is the time since they were listed.
func groupTemplates(list []tracking.Template, ago time.Duration) (groups []templateGroup) {
	index := make(map[templateGroupKey]int)
	for _, t := range list {
		key := templateGroupKey{t.Service, t.Frontend, t.Host, t.Provisional}
		i, known := index[key]
		if !known {
			i = len(groups)
			index[key] = i
			groups = append(groups, templateGroup{templateGroupKey: key})
		}
		g := &groups[i]
		g.Clients, g.Idle = append(g.Clients, t.Client), append(g.Idle, uint32((t.Idle+ago).Milliseconds()))
	}
	return groups
}

// mergeTemplates gives the engine those templates whose frontends are wanted. ago is the time since they were grouped.
func (n *router) mergeTemplates(groups []templateGroup, ago time.Duration, isWanted func(frontend netip.Addr) bool) {
	now := time.Now()
	for _, g := range groups {
		if len(g.Clients) != len(g.Idle) || !isWanted(g.Frontend) {
			continue
		}
		for i, client := range g.Clients {
			n.engine.Control().MergeTemplate(&tracking.Template{
				Service: g.Service, Client: client, Frontend: g.Frontend, Host: g.Host, Provisional: g.Guessed,
				Idle: time.Duration(g.Idle[i])*time.Millisecond + ago,
			}, now)
		}
	}
}

// storeCopies stores the templates that a peer has sent. Those for this host's frontends are ignored, unless
// the peer shares the frontend.
func (n *router) storeCopies(from string, groups []templateGroup) error {
	peer, own := n.view.Load().cluster.Peer(from), n.current.Load().frontendAddrs()
	if peer == nil || n.engine.Control().PeerID(from) == 0 {
		return errors.New("this host does not know the sender's addresses yet")
	}
	n.mergeTemplates(groups, 0, func(a netip.Addr) bool { return !subnet.Covered(own, a) || subnet.Covered(peer.Frontends, a) })
	return nil
}

// listTemplates returns the templates for some frontends. If there are too many, those are left out that were idle
// for longest.
func (n *router) listTemplates(frontends []netip.Addr) ([]templateGroup, error) {
	if len(frontends) > maxChunk {
		return nil, errors.New("too many addresses")
	}
	var list []tracking.Template
	for t := range n.engine.Control().Templates(time.Now()) {
		if subnet.Covered(frontends, t.Frontend) {
			list = append(list, t)
		}
	}
	if len(list) > maxTemplates {
		slices.SortFunc(list, func(a, b tracking.Template) int { return cmp.Compare(a.Idle, b.Idle) })
		list = list[:maxTemplates]
	}
	return groupTemplates(list, 0), nil
}

// fetchTemplates gets a peer's templates for some frontends. If that fails, no packets wait for it: a second
// sync follows each first one, and open connections bind their clients anyway.
func (n *router) fetchTemplates(ctx context.Context, peer *loadinfo.Member, frontends []netip.Addr) {
	if len(frontends) == 0 || n.current.Load().shortestPersistence() == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	var groups []templateGroup
	if n.channel.Call(ctx, control.Target{ID: peer.ID, Addr: peer.Node, Lane: control.ClientLane}, pathListTemplates, frontends, &groups) == nil {
		n.mergeTemplates(groups, 0, func(a netip.Addr) bool { return subnet.Covered(frontends, a) })
	}
}

// isServing reports whether the member says that its server is healthy, or may merely be busy.
func isServing(m *loadinfo.Member, service string) bool {
	report := frontends.FindService(m, service)
	return report != nil && (report.Healthy || report.Slow)
}
