package node

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/flowstate"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// The paths of the RPCs on the control channel.
const (
	pathIncarnation    = "/incarnation"     // which incarnation is your router, and is it pinned?
	pathFlowStates     = "/flow-states"     // what are the socket states of these flows?
	pathSync           = "/sync"            // which flows of these frontends do you serve, and which hosts are silent?
	pathHoldings       = "/holdings"        // which objects do you hold?
	pathRetire         = "/retire"          // the sender is gone for good
	pathReconcile      = "/reconcile"       // query the sender about its flows now, since its router is about to stop
	pathStoreTemplates = "/templates/store" // store copies of these persistence templates
	pathListTemplates  = "/templates/list"  // which templates do you have for these frontends?
	// pathHandler is the prefix of the paths of Config.Handler.
	pathHandler = "/program"
)

// An incarnationResponse describes one run of a router to its peers.
type incarnationResponse struct {
	Incarnation uint64 `json:"incarnation"`
	// Pinned says that the connections that the host serves for others outlive the router.
	Pinned bool `json:"pinned"`
}

// newChannel returns the control channel.
func (n *router) newChannel() (*control.Channel, error) {
	mux := http.NewServeMux()
	mux.HandleFunc("POST "+pathIncarnation, handleJSON(func(struct{}) (incarnationResponse, error) {
		return incarnationResponse{n.incarnation, n.host.pinned}, nil
	}))
	mux.HandleFunc("POST "+pathFlowStates, handleJSON(n.querier.lookUpStates))
	mux.HandleFunc("POST "+pathSync, func(w http.ResponseWriter, r *http.Request) {
		handleJSON(func(q syncRequest) (syncResponse, error) { return n.serveSync(r.Context(), q) })(w, r)
	})
	mux.HandleFunc("POST "+pathHoldings, handleJSON(func(struct{}) (loadinfo.Holdings, error) { return n.table.Holdings(), nil }))
	mux.HandleFunc("POST "+pathRetire, func(w http.ResponseWriter, r *http.Request) {
		if err := n.postRetirement(r.Context(), control.CallerID(r)); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	mux.HandleFunc("POST "+pathReconcile, func(_ http.ResponseWriter, r *http.Request) {
		n.querier.reconcile(r.Context(), n.table.Member(control.CallerID(r), time.Now()))
	})
	mux.HandleFunc("POST "+pathListTemplates, handleJSON(n.listTemplates))
	mux.HandleFunc("POST "+pathStoreTemplates, func(w http.ResponseWriter, r *http.Request) {
		handleJSON(func(list []templateGroup) (struct{}, error) {
			return struct{}{}, n.storeCopies(control.CallerID(r), list)
		})(w, r)
	})
	if n.cfg.Handler != nil {
		mux.Handle("POST "+pathHandler+"/", http.StripPrefix(pathHandler, n.cfg.Handler))
	}
	return control.New(control.Config{
		ID: n.cfg.ID, Keys: n.cfg.keyring, Listener: n.host.Listener, Dial: n.host.Dial,
		Known: n.isKnownPeer, Handler: mux, Log: n.cfg.Logger,
	})
}

// isKnownPeer reports whether requests from the address are allowed. Hosts that are still being verified may
// call, too: otherwise two new hosts could wait for each other.
func (n *router) isKnownPeer(from netip.Addr) bool {
	node := netip.AddrPortFrom(from, n.cfg.TunnelPort)
	out := n.view.Load().cluster
	return n.table.HostAt(node) != "" || slices.Contains(out.Verifying, node) ||
		slices.ContainsFunc(out.Peers, func(p cluster.Peer) bool { return p.Node == node })
}

// handleJSON turns f into a handler that reads and writes JSON.
func handleJSON[Q, A any](f func(Q) (A, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var q Q
		if err := json.NewDecoder(r.Body).Decode(&q); err != nil {
			http.Error(w, "invalid request: "+err.Error(), http.StatusBadRequest)
			return
		}
		a, err := f(q)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(a) // if the response is lost, the peer repeats the call
	}
}

// A callFunc is Node.callPeer, for parts that need nothing else of the control channel.
type callFunc func(ctx context.Context, m *loadinfo.Member, path string, request, response any) error

// callPeer makes an RPC to a peer.
func (n *router) callPeer(ctx context.Context, m *loadinfo.Member, path string, request, response any) error {
	return n.channel.Call(ctx, control.Target{ID: m.ID, Addr: m.Node, Lane: laneOf(path)}, path, request, response)
}

// laneOf returns the lane of an RPC.
func laneOf(path string) control.Lane {
	switch {
	case strings.HasPrefix(path, pathHandler):
		return control.ProgramLane
	case path == pathFlowStates || path == pathStoreTemplates || path == pathListTemplates:
		return control.ClientLane
	}
	return control.ClusterLane
}

// Call implements [Node.Call].
func (n *router) Call(ctx context.Context, host, path string, request, response any) error {
	m := n.table.Member(host, time.Now())
	if !m.Node.IsValid() {
		return fmt.Errorf("node: no other host is called %q", host)
	}
	return n.callPeer(ctx, &m, pathHandler+path, request, response)
}

// CallerID returns the ID of the host that sent a request to Config.Handler. The cluster's key authenticates it.
func CallerID(r *http.Request) string { return control.CallerID(r) }

// A syncRequest requests the flows that a peer serves for some frontends. It may name none, and only exchange records.
type syncRequest struct {
	Frontends []netip.Addr `json:"frontends"`
	// Held lists the flows whose packets the sender has dropped. If such a packet was the last of a handshake,
	// the connection is still half-open, and the response would otherwise omit it.
	Held    flowKeys         `json:"held,omitempty"`
	Records []cluster.Record `json:"records"`
}

type syncResponse struct {
	Flows   []flowGroup      `json:"flows"`
	Records []cluster.Record `json:"records"`
}

func (n *router) serveSync(ctx context.Context, request syncRequest) (response syncResponse, err error) {
	if len(request.Records) > 0 {
		err = n.postEvent(ctx, cluster.Event{Request: cluster.Request{Kind: cluster.PeerRecords, Sent: time.Now()}, Records: limitRecords(request.Records)})
	}
	var opening []flowGroup
	if err == nil && len(request.Held) > 0 { // first, since they may be established meanwhile
		opening, err = n.findOpening(request.Held)
	}
	if err == nil && len(request.Frontends) > 0 {
		response.Flows, err = n.listServedFlows(ctx, request.Frontends)
		response.Flows = append(response.Flows, opening...)
	}
	response.Records = n.view.Load().cluster.SyncRecords(time.Now())
	return response, err
}

// findOpening returns those of the flows whose handshake is under way here. For their clients they are established.
func (n *router) findOpening(held flowKeys) (list []flowGroup, err error) {
	states, err := n.querier.lookUpStates(held)
	for i, state := range states {
		if state == tracking.Opening {
			list = append(list, flowGroup{flowGroupKey{dpr.TCP, held[i].Frontend, flowstate.Established}, []netip.AddrPort{held[i].Client}})
		}
	}
	return list, err
}

// A flowGroup holds the flows of a syncResponse that differ only in their clients. Grouped like this, 300,000
// flows over IPv4 fit into a response, or half as many over IPv6.
type flowGroup struct {
	flowGroupKey
	Clients []netip.AddrPort `json:"clients"`
}

type flowGroupKey struct {
	Proto    dpr.Proto       `json:"proto"`
	Frontend netip.AddrPort  `json:"frontend"`
	State    flowstate.State `json:"state"`
}

// listServedFlows returns the flows that this host serves for the given frontends of peers.
func (n *router) listServedFlows(ctx context.Context, frontends []netip.Addr) (list []flowGroup, err error) {
	flows, err := n.lister.ServedFlows(ctx, n.host.Datapath, frontends, nil)
	groups := make(map[flowGroupKey][]netip.AddrPort)
	for _, f := range flows {
		at := flowGroupKey{f.Proto, f.Frontend, f.State}
		groups[at] = append(groups[at], f.Client)
	}
	for at, clients := range groups {
		list = append(list, flowGroup{at, clients})
	}
	return list, err
}
