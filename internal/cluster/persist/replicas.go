package persist

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// The paths of this package's calls on the control channel.
const (
	pathStoreTemplates = "/templates/store" // store copies of these templates
	pathListTemplates  = "/templates/list"  // which templates do you have for these frontends?
)

const (
	// maxTemplates is how many templates fit into a response, even with IPv6.
	maxTemplates = 1 << 17
	// maxChunk limits the templates or addresses in one request.
	maxChunk = 4096
	// callTimeout is how long a peer may take to store copies, and fetchTimeout how long it may take to list them.
	callTimeout  = 5 * time.Second
	fetchTimeout = 2 * time.Second
	// maxFetchWait is how long a sync waits for templates. All clients of a dead host wait for its standby's syncs.
	maxFetchWait = 250 * time.Millisecond
)

// HandleCalls makes the Keeper respond to its peers' calls.
func (k *Keeper) HandleCalls(mux *http.ServeMux) {
	rpc.Handle(mux, pathStoreTemplates, k.storeCopies)
	rpc.Handle(mux, pathListTemplates, k.listTemplates)
}

// Fetch gets a peer's templates for some frontends. It returns after maxFetchWait at the latest, and then goes on in the
// background. It tries twice, since the peer may not be synced with again. If that fails, open connections bind their
// clients anyway. It does nothing while the same fetch is in its first try, so that syncs pile no work on a slow peer.
func (k *Keeper) Fetch(ctx context.Context, peer rpc.Target, addrs []netip.Addr) {
	if len(addrs) == 0 || len(k.state.Load().Persistence) == 0 {
		return
	}
	peer.Lane = rpc.ClientLane
	name := fmt.Sprint(peer.ID, addrs)
	if _, isUnderWay := k.firstTries.LoadOrStore(name, nil); isUnderWay {
		return
	}
	waiting, endWait := context.WithTimeout(ctx, maxFetchWait)
	k.fetches.Add(1)
	k.background.Go(ctx, func() {
		defer endWait()
		defer k.fetches.Add(-1)
		err := k.fetchOnce(ctx, peer, addrs)
		k.firstTries.Delete(name)
		if err != nil {
			_ = k.fetchOnce(ctx, peer, addrs)
		}
	})
	<-waiting.Done()
}

// AwaitFetches waits until the fetches in the background have ended. No call of Fetch may be under way.
func (k *Keeper) AwaitFetches() { k.background.Wait() }

func (k *Keeper) fetchOnce(ctx context.Context, peer rpc.Target, addrs []netip.Addr) error {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout+k.travelTime())
	defer cancel()
	var groups []templateGroup
	asked := time.Now()
	if err := k.call(ctx, peer, pathListTemplates, addrs, &groups); err != nil {
		return err
	}
	// The copies are dated as early as possible. Otherwise their way there and back would make them seem newer than a
	// move that has followed them.
	k.mergeTemplates(groups, time.Since(asked), func(a netip.Addr) bool { return subnet.Covered(addrs, a) })
	return nil
}

// storeCopies stores the templates that a peer has sent. Those for this host's frontends are ignored, unless
// the peer shares the frontend.
func (k *Keeper) storeCopies(_ context.Context, from string, groups []templateGroup) (none struct{}, err error) {
	s := k.state.Load()
	peer := s.Cluster.Peer(from)
	own := s.Own.Addrs()
	if peer == nil || k.engine.PeerID(from) == dpr.NoPeer {
		return none, errors.New("this host does not know the sender's addresses yet")
	}
	isWanted := func(a netip.Addr) bool { return !subnet.Covered(own, a) || subnet.Covered(peer.Frontends, a) }
	k.mergeTemplates(groups, 0, isWanted)
	return none, nil
}

// sendCopies sends the replica peers the templates that were used since they last got some, and returns the
// time that it took to find these. Since it reads all templates, it also notes which hosts have bound clients.
func (k *Keeper) sendCopies(ctx context.Context) (took time.Duration) {
	began := time.Now()
	s := k.state.Load()
	if len(s.Persistence) == 0 {
		return 0
	}
	replicas := findReplicaPeers(s)
	addrs := s.Own.Addrs()
	for i := range s.Cluster.Peers {
		addrs = append(addrs, s.Cluster.Peers[i].Takeover.Addrs...)
	}
	if !maps.Equal(replicas.incarnations, k.incarnations) {
		// A peer has restarted, joined or left. Copies are lost or belong elsewhere now, so all are sent again.
		k.incarnations = replicas.incarnations
		k.sent = make(map[string]time.Time)
	}
	due := make(map[*cluster.Peer][]choice.Template)
	boundHosts := make(map[uint32]bool)
	for t := range k.engine.Templates(began) {
		if !subnet.Covered(addrs, t.Frontend) {
			continue // it is a copy of a peer's template
		}
		boundHosts[t.Host] = true
		used := began.Add(cadence.Period - t.Idle) // the time is taken a little before it is stored
		if p := replicas.peerFor(&t); p != nil && used.After(k.sent[p.ID]) {
			due[p] = append(due[p], t)
		}
	}
	k.boundHosts.Store(&boundHosts)
	took = time.Since(began)
	var sending panics.Group
	reached := make(chan string, len(due))
	for p, list := range due {
		sending.Go(ctx, func() {
			if k.sendTemplates(ctx, p.Member, list, began) == nil {
				reached <- p.ID
			}
		})
	}
	sending.Wait()
	for range len(reached) {
		k.sent[<-reached] = began
	}
	return took
}

// replicaPeers are the peers that store copies of templates.
type replicaPeers struct {
	incarnations map[string]uint64 // by ID
	byHash       map[uint32]*cluster.Peer
	next         map[string]*cluster.Peer // by service: the first peer after this host, in the ring of IDs, that serves it
}

func findReplicaPeers(s *State) replicaPeers {
	h := replicaPeers{
		incarnations: make(map[string]uint64),
		byHash:       make(map[uint32]*cluster.Peer),
		next:         make(map[string]*cluster.Peer),
	}
	for i := range s.Cluster.Peers {
		p := &s.Cluster.Peers[i]
		if p.State != cluster.Alive || p.Reported == reports.Joining {
			continue
		}
		h.incarnations[p.ID] = p.Incarnation
		h.byHash[uint32(reports.HashHost(p.ID))] = p
		for service := range s.Own.Offered {
			name := service.Name
			if !isServing(p.Member, name) {
				continue
			}
			if next := h.next[name]; next == nil || precedesInRing(p.ID, next.ID, s.Own.ID) {
				h.next[name] = p
			}
		}
	}
	return h
}

// peerFor returns the peer that stores a template's copy, or nil. It prefers the template's serving host: if that
// host dies, the lost copy is useless anyway.
func (h replicaPeers) peerFor(t *choice.Template) *cluster.Peer {
	return cmp.Or(h.byHash[t.Host], h.next[t.Service])
}

// precedesInRing reports whether the ID a is before b, in a ring that begins after the ID self.
func precedesInRing(a, b, self string) bool {
	if (a > self) != (b > self) {
		return a > self
	}
	return a < b
}

// isServing reports whether the member says that its server is healthy, or may merely be busy.
func isServing(m *reports.Member, service string) bool {
	report := frontends.FindService(m, service)
	return report != nil && (report.Healthy || report.Slow)
}

// sendTemplates gives a peer copies of templates, whose Idle was measured at the given time.
func (k *Keeper) sendTemplates(ctx context.Context, peer *reports.Member, list []choice.Template, at time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for chunk := range slices.Chunk(list, maxChunk) {
		target := rpc.Target{ID: peer.ID, Addr: peer.Node, Lane: rpc.ClientLane}
		groups := groupTemplates(chunk, time.Since(at))
		if err := k.call(ctx, target, pathStoreTemplates, groups, nil); err != nil {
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
	Service     string     `json:"service"`
	Frontend    netip.Addr `json:"frontend"`
	Host        uint32     `json:"host"`
	Provisional bool       `json:"guessed,omitempty"`
}

// groupTemplates encodes templates. ago is the time since they were listed.
func groupTemplates(list []choice.Template, ago time.Duration) (groups []templateGroup) {
	index := make(map[templateGroupKey]int)
	for _, t := range list {
		key := templateGroupKey{Service: t.Service, Frontend: t.Frontend, Host: t.Host, Provisional: t.Provisional}
		i, known := index[key]
		if !known {
			i = len(groups)
			index[key] = i
			groups = append(groups, templateGroup{templateGroupKey: key})
		}
		g := &groups[i]
		g.Clients = append(g.Clients, t.Client)
		g.Idle = append(g.Idle, uint32((t.Idle + ago).Milliseconds()))
	}
	return groups
}

// mergeTemplates gives the engine those templates whose frontends are wanted. ago is the time since they were grouped.
func (k *Keeper) mergeTemplates(groups []templateGroup, ago time.Duration, isWanted func(frontend netip.Addr) bool) {
	now := time.Now()
	for _, g := range groups {
		if len(g.Clients) != len(g.Idle) || !isWanted(g.Frontend) {
			continue
		}
		for i, client := range g.Clients {
			k.engine.MergeTemplate(&choice.Template{
				Service: g.Service, Client: client, Frontend: g.Frontend, Host: g.Host, Provisional: g.Provisional,
				Idle: time.Duration(g.Idle[i])*time.Millisecond + ago,
			}, now)
		}
	}
}

// listTemplates returns the templates for some frontends. If there are too many, those are left out that were idle
// for longest.
func (k *Keeper) listTemplates(_ context.Context, _ string, addrs []netip.Addr) ([]templateGroup, error) {
	if len(addrs) > maxChunk {
		return nil, errors.New("too many addresses")
	}
	var list []choice.Template
	for t := range k.engine.Templates(time.Now()) {
		if subnet.Covered(addrs, t.Frontend) {
			list = append(list, t)
		}
	}
	if len(list) > maxTemplates {
		slices.SortFunc(list, func(a, b choice.Template) int { return cmp.Compare(a.Idle, b.Idle) })
		list = list[:maxTemplates]
	}
	return groupTemplates(list, 0), nil
}
