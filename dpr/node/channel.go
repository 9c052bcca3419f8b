package node

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// The requests of the control channel.
const (
	askLife   = "/life"   // when did your router start, and is it pinned?
	askLives  = "/lives"  // which of these connections do you serve?
	askSync   = "/sync"   // which of your connections were dialled at these addresses, and which hosts do you miss?
	askHolds  = "/holds"  // which objects do you hold?
	askLeave  = "/leave"  // the sender is gone for good
	askSettle = "/settle" // query the sender about its connections now, since its router is about to stop
	// askKeep and askTemplates are for persistence: keep copies of these templates; which have you for these addresses?
	askKeep, askTemplates = "/keep", "/templates"
	// askProgram is the prefix of the paths of Config.Handler.
	askProgram = "/program"
)

// A life describes one run of a router to its peers.
type life struct {
	Incarnation uint64 `json:"boot"`
	// Pinned says that the connections that the host serves for others outlive the router.
	Pinned bool `json:"pinned"`
}

// newChannel returns the control channel.
func (n *Node) newChannel() (*control.Channel, error) {
	mux := http.NewServeMux()
	mux.HandleFunc("POST "+askLife, handleJSON(func(struct{}) (life, error) { return life{n.boot, n.host.pinned}, nil }))
	mux.HandleFunc("POST "+askLives, handleJSON(n.confirmer.lives))
	mux.HandleFunc("POST "+askSync, func(w http.ResponseWriter, r *http.Request) {
		handleJSON(func(q syncRequest) (syncResponse, error) { return n.serveSync(r.Context(), q) })(w, r)
	})
	mux.HandleFunc("POST "+askHolds, handleJSON(func(struct{}) (loadinfo.Holdings, error) { return n.board.Holdings(), nil }))
	mux.HandleFunc("POST "+askLeave, func(w http.ResponseWriter, r *http.Request) {
		if err := n.postRetirement(r.Context(), control.CallerID(r)); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	mux.HandleFunc("POST "+askSettle, func(_ http.ResponseWriter, r *http.Request) {
		n.confirmer.settle(r.Context(), n.board.Member(control.CallerID(r), time.Now()))
	})
	mux.HandleFunc("POST "+askTemplates, handleJSON(n.listTemplates))
	mux.HandleFunc("POST "+askKeep, func(w http.ResponseWriter, r *http.Request) {
		handleJSON(func(list []templateGroup) (struct{}, error) {
			return struct{}{}, n.keepCopies(control.CallerID(r), list)
		})(w, r)
	})
	if n.cfg.Handler != nil {
		mux.Handle("POST "+askProgram+"/", http.StripPrefix(askProgram, n.cfg.Handler))
	}
	ring, err := n.cfg.keyring()
	if err != nil {
		return nil, err
	}
	return control.New(control.Config{
		ID: n.cfg.ID, Keys: ring, Listener: n.host.Listener, Dial: n.host.Dial,
		Known: n.known, Handler: mux, Log: n.cfg.Logger,
	})
}

// known reports whether requests from the address are allowed. Hosts that are still being verified may
// ask, too: otherwise two new hosts could wait for each other.
func (n *Node) known(from netip.Addr) bool {
	node := netip.AddrPortFrom(from, n.cfg.TunnelPort)
	out := n.view.Load().cluster
	return n.board.HostAt(node) != "" || slices.Contains(out.Verifying, node) ||
		slices.ContainsFunc(out.Peers, func(p cluster.Peer) bool { return p.Node == node })
}

// handleJSON turns f into a handler that reads and writes JSON.
func handleJSON[Q, A any](f func(Q) (A, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var q Q
		if err := json.NewDecoder(r.Body).Decode(&q); err != nil {
			http.Error(w, "question not understood: "+err.Error(), http.StatusBadRequest)
			return
		}
		a, err := f(q)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(a) // if the answer is lost, the peer asks again
	}
}

// An askFunc is Node.ask, for parts that know nothing else of the control channel.
type askFunc func(ctx context.Context, m *loadinfo.Member, path string, question, answer any) error

// ask sends a request to a peer.
func (n *Node) ask(ctx context.Context, m *loadinfo.Member, path string, question, answer any) error {
	return n.channel.Call(ctx, control.Target{ID: m.ID, Addr: m.Node}, path, question, answer)
}

// Call posts a question to another host's Config.Handler, and waits up to 10 seconds for the answer. Both
// are sent as JSON; answer is a pointer, or nil if only success matters. If the handler calls
// http.Error, the returned error contains its text. A question may arrive twice. The answer is only as
// trustworthy as the host that sent it.
func (n *Node) Call(ctx context.Context, host, path string, question, answer any) error {
	m := n.board.Member(host, time.Now())
	if !m.Node.IsValid() {
		return fmt.Errorf("node: no other host is called %q", host)
	}
	return n.ask(ctx, &m, askProgram+path, question, answer)
}

// CallerID returns the ID of the host that sent a request to Config.Handler. The cluster's key authenticates
// it. Without Config.Keys, anybody who can send from a peer's address can claim that ID.
func CallerID(r *http.Request) string { return control.CallerID(r) }

// A syncRequest asks for the connections that were dialled at some addresses. It may name none, and only
// exchange records.
type syncRequest struct {
	Dialled []netip.Addr `json:"dialled"`
	// Held lists connections whose packets the sender has dropped. If one of those was the last of a handshake,
	// the connection stays half-open, and would be in no list.
	Held    question         `json:"held,omitempty"`
	Records []cluster.Record `json:"records"`
}

type syncResponse struct {
	Flows   []servedFlows    `json:"flows"`
	Records []cluster.Record `json:"records"`
}

func (n *Node) serveSync(ctx context.Context, q syncRequest) (response syncResponse, err error) {
	if len(q.Records) > 0 {
		err = n.post(ctx, cluster.Event{Request: cluster.Request{Kind: cluster.PeerRecords, Sent: time.Now()}, Records: limitRecords(q.Records)})
	}
	var opening []servedFlows
	if err == nil && len(q.Held) > 0 { // first, since they may be established meanwhile
		opening, err = n.findOpening(q.Held)
	}
	if err == nil && len(q.Dialled) > 0 {
		response.Flows, err = n.serves(ctx, q.Dialled)
		response.Flows = append(response.Flows, opening...)
	}
	response.Records = n.view.Load().cluster.SyncRecords(time.Now())
	return response, err
}

// findOpening returns those of the connections whose handshake is under way here. For their clients they are
// established.
func (n *Node) findOpening(q question) (list []servedFlows, err error) {
	lives, err := n.confirmer.lives(q)
	for i, life := range lives {
		if life == tracking.Opening {
			list = append(list, servedFlows{servedAt{dpr.TCP, q[i].Frontend, dpr.Established}, []netip.AddrPort{q[i].Client}})
		}
	}
	return list, err
}

// servedFlows are connections in a syncResponse that differ only in their clients. Grouped
// like this, 300,000 connections over IPv4 fit into an answer, or half as many over IPv6.
type servedFlows struct {
	servedAt
	Clients []netip.AddrPort `json:"clients"`
}

type servedAt struct {
	Proto   dpr.Proto      `json:"proto"`
	Dialled netip.AddrPort `json:"dialled"`
	State   dpr.FlowState  `json:"state"`
}

// serves returns the connections that this host serves and that were dialled at the given peer
// addresses.
func (n *Node) serves(ctx context.Context, dialled []netip.Addr) (list []servedFlows, err error) {
	flows, err := n.lister.ServedFlows(ctx, n.host.Datapath, dialled, nil)
	groups := make(map[servedAt][]netip.AddrPort)
	for _, f := range flows {
		at := servedAt{f.Proto, f.Frontend, f.State}
		groups[at] = append(groups[at], f.Client)
	}
	for at, clients := range groups {
		list = append(list, servedFlows{at, clients})
	}
	return list, err
}
