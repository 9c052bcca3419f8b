// Package persist keeps the templates by which the engine binds the clients of a persistent service to hosts.
//
// A [Keeper] renews the templates while their clients have connections, and sends a copy of each to one peer
// (replicas.go). Whoever syncs flows at an address also fetches its templates, so restarts, takeovers and returns need
// no code of their own. A file helps where no peer can (file.go).
package persist

import (
	"context"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/internal/util/once"
	"github.com/carom-dpr/carom/internal/util/panics"
)

const (
	// Connections are listed renewalsPerPersistence times in the shortest persistence, and at least once in
	// maxRenewalInterval. A template outlasts its time by at most two such intervals.
	renewalsPerPersistence = 8
	maxRenewalInterval     = 30 * time.Second
	// The pause after a listing or a round of copies is at least pauseFactor times as long as that work.
	pauseFactor = 20
	// lastCopiesTimeout is how long a Keeper that stops waits for its peers.
	lastCopiesTimeout = 500 * time.Millisecond
)

// A State is what a Keeper must know of its node. What the fields refer to must not change.
type State struct {
	Own     *frontends.Own
	Cluster *cluster.Output
	// Joining says that this host may not have heard all its peers yet.
	Joining bool
	// Persistence has the time of each persistent service, by name. The engine must have got it already.
	Persistence map[string]time.Duration
	// RoundTrip is the round-trip time of the farthest peer.
	RoundTrip time.Duration
}

// isSyncing reports whether peers may know of flows at this host's addresses that it does not.
func (s *State) isSyncing() bool { return s.Joining || len(s.Cluster.Hold) > 0 }

// A ListFunc is flowsync.Syncer.Connections.
type ListFunc func(*frontends.Own, []cluster.Peer) (iter.Seq[dpr.FlowInfo], error)

// A Keeper keeps the templates of one engine. Several goroutines may call its methods at once.
type Keeper struct {
	engine dpr.Control
	list   ListFunc
	call   rpc.CallFunc
	file   string
	log    *slog.Logger

	state        atomic.Pointer[State]
	persistent   chan struct{}                   // signalled while a service is persistent
	restored     atomic.Bool                     // the file was read
	background   panics.Group                    // the goroutines of Fetch
	fetches      atomic.Int32                    // how many fetches are under way
	firstTries   sync.Map                        // the names of the fetches that are in their first try
	boundHosts   atomic.Pointer[map[uint32]bool] // the hashes of the hosts to which clients of this host are bound
	loggedErrors once.Filter

	// Only the goroutine of Run uses the rest.
	listed       time.Time            // when connections were last listed
	listAt       time.Time            // the earliest time for the next listing
	listedIn     State                // the state at the last listing
	wasChanging  bool                 // flows were being restored, or services had changed, at the last listing
	incarnations map[string]uint64    // the incarnation of each replica peer, by ID
	sent         map[string]time.Time // by peer: it has all templates that were last used before this time
}

// New returns a Keeper for which no service is persistent. file may be empty.
func New(engine *dpr.Engine, list ListFunc, call rpc.CallFunc, file string, log *slog.Logger) *Keeper {
	k := &Keeper{
		engine:     engine.Control(),
		list:       list,
		call:       call,
		file:       file,
		log:        log,
		persistent: make(chan struct{}, 1),
	}
	k.Observe(State{Own: new(frontends.Own), Cluster: new(cluster.Output), Joining: true})
	return k
}

// Observe replaces the state. It does not wait.
func (k *Keeper) Observe(s State) {
	k.state.Store(&s)
	if len(s.Persistence) > 0 {
		cadence.Signal(k.persistent)
	}
}

// travelTime returns how much longer a call may take because of the way to a peer.
func (k *Keeper) travelTime() time.Duration { return rpc.TravelTime(k.state.Load().RoundTrip) }

// IsUnsynced reports whether peers or the file may have templates that the engine has yet to get.
func (k *Keeper) IsUnsynced() bool {
	awaitsFile := k.file != "" && !k.restored.Load()
	return k.state.Load().isSyncing() || k.fetches.Load() > 0 || awaitsFile
}

// HasBoundClients reports whether clients of this host were bound to a host when the last copies were sent.
func (k *Keeper) HasBoundClients(host choice.Candidate) bool {
	hosts := k.boundHosts.Load()
	return hosts != nil && (*hosts)[host.Hash]
}

// Run renews, expires and copies templates until ctx is done. It sleeps while no service is persistent.
func (k *Keeper) Run(ctx context.Context) error {
	for {
		select {
		case <-k.persistent:
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastCopiesTimeout+k.travelTime())
			defer cancel()
			k.sendCopies(last)
			k.Save() // The router may be killed while it takes its leave.
			return nil
		}
		for s := k.state.Load(); len(s.Persistence) > 0 && ctx.Err() == nil; s = k.state.Load() {
			k.renew(s)
			took := k.sendCopies(ctx)
			cadence.Sleep(ctx, cadence.Wait(time.Now(), max(reports.DefaultPeriod, pauseFactor*took)))
		}
		if ctx.Err() == nil {
			k.engine.ExpireTemplates(time.Now())
		}
	}
}

// renew lists the connections if a listing is due. It renews their templates, expires unused templates, and saves the
// file. A listing is always due while flows are being restored or services change, and once more afterwards, so that
// clients are soon bound.
func (k *Keeper) renew(s *State) {
	began := time.Now()
	shortest := slices.Min(slices.Collect(maps.Values(s.Persistence)))
	interval := min(shortest/renewalsPerPersistence, maxRenewalInterval)
	isChanging := s.isSyncing() || s.Own != k.listedIn.Own || !maps.Equal(s.Persistence, k.listedIn.Persistence)
	isDue := began.Sub(k.listed) >= interval || isChanging || k.wasChanging
	if !isDue || began.Before(k.listAt) {
		return
	}
	flows, err := k.list(s.Own, s.Cluster.Peers)
	if err != nil {
		return // no template expires until the connections can be listed
	}
	for f := range flows {
		if !f.PeerGone && f.State != flowstate.Embryonic && f.State != flowstate.Closed {
			k.engine.RenewTemplate(f.Proto, f.FlowKey, f.Peer, began)
		}
	}
	if !k.listed.IsZero() {
		k.engine.ExpireTemplates(k.listed) // a connection that was seen then may have ended only now
	}
	k.Save()
	k.listed = began
	k.listAt = began.Add(pauseFactor * time.Since(began))
	k.listedIn = *s
	k.wasChanging = isChanging
}
