package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/placement"
	"github.com/carom-dpr/carom/lb/policies"
)

const (
	service   = "films"
	firstPort = 8001 // of the first film; each has one
	statePort = 8000 // where a host reports what it holds
	streams   = 8    // that a host can serve at the same time
	spareRoom = 2    // room for further films, besides those that a host starts with
	period    = 200 * time.Millisecond
)

// policy chooses a holder with room. If there is none, the host with the most room fetches the film.
func policy() lb.Policy {
	load := policies.ResourceLoad{Demand: lb.Resources{Network: 1. / streams}, D: policies.AllHosts}
	return policies.Holders{Load: load, Fallback: load}
}

// A site is the web server of a host, with its films.
type site struct {
	id        string
	peers     []string
	filmCount int
	node      *node.Node

	states map[string]state // by host, including this one; only run uses it

	mu      sync.Mutex
	ready   bool // all hosts have reported what they hold
	films   map[int]*replica
	viewers map[int]int           // by film, including films that are being copied
	copying map[int]chan struct{} // closed when the copy is complete or has failed
}

// A replica is a film on a host.
type replica struct {
	film
	original bool    // an original, which is never deleted
	spare    bool    // may be deleted when its room is needed
	worth    float64 // among these, the lowest is deleted first
}

// A state is a host's report about its films: their viewers, and whether they may be deleted.
type state map[int]filmState

type filmState struct {
	Viewers int  `json:"viewers"`
	Spare   bool `json:"spare,omitempty"`
}

// newSite returns the i-th host's site, which starts with every third film.
func newSite(i int, films []film) *site {
	s := &site{
		id: hostName(i), filmCount: len(films), states: map[string]state{},
		films: map[int]*replica{}, viewers: map[int]int{}, copying: map[int]chan struct{}{},
	}
	for k := range hosts {
		if k != i {
			s.peers = append(s.peers, hostName(k))
		}
	}
	for v := i; v < len(films); v += hosts {
		s.films[v] = &replica{film: films[v], original: true}
	}
	return s
}

func hostName(i int) string { return fmt.Sprintf("h%d", i+1) }

// clusterKey is new for each run. Hosts in other processes get it with their roles.
var clusterKey = fmt.Sprintf("%x", rand.Text())

// config returns the configuration of the site's node.
func (s *site) config(addr netip.Addr, key string) node.Config {
	films := node.Service{Name: service, Policy: policy()}
	films.SetPorts(node.PortRange{First: firstPort, Last: uint16(firstPort + s.filmCount - 1)})
	return node.Config{
		ID: s.id, Addr: addr, Peers: reportAddrs(), Period: period, Handler: http.HandlerFunc(s.serveRPC),
		Keys:     []string{key},
		Logger:   slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})),
		Services: []node.Service{films},
	}
}

// run serves the films, and updates the plan regularly, until ctx is done. The node must be
// running.
func (s *site) run(ctx context.Context, listen func(port uint16) (net.Listener, error)) error {
	server := &http.Server{Handler: s, ConnState: s.countViewer}
	defer server.Close()
	states, err := listen(statePort)
	if err != nil {
		return err
	}
	go server.Serve(states)
	films, err := s.node.Listen(service)
	if err != nil {
		return err
	}
	go server.Serve(films)
	tick := time.NewTicker(period)
	defer tick.Stop()
	for {
		s.exchangeStates(ctx)
		s.applyPlan(ctx)
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// filmAt returns the number of the film for a frontend, or -1 for the port of states.
func filmAt(at net.Addr) int {
	return int(netip.MustParseAddrPort(at.String()).Port()) - firstPort
}

// ServeHTTP serves the film of the dialled port. If this host does not have it, it copies it first.
func (s *site) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	v := filmAt(r.Context().Value(http.LocalAddrContextKey).(net.Addr))
	s.mu.Lock()
	ready := s.ready
	s.mu.Unlock()
	if !ready {
		http.Error(w, "this host does not know the others yet", http.StatusServiceUnavailable)
		return
	}
	if v < 0 {
		json.NewEncoder(w).Encode(s.state())
		return
	}
	f, err := s.getFilm(r.Context(), v)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadGateway)
		return
	}
	name := strings.TrimPrefix(r.URL.Path, "/")
	data, ok := f[name]
	if !ok {
		http.NotFound(w, r)
		return
	}
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(data)) // supports requests for parts
}

// countViewer counts connections. Each viewer has one.
func (s *site) countViewer(c net.Conn, now http.ConnState) {
	by := map[http.ConnState]int{http.StateNew: 1, http.StateClosed: -1}[now]
	s.mu.Lock()
	defer s.mu.Unlock()
	s.viewers[filmAt(c.LocalAddr())] += by
}

// getFilm returns a film, and copies it from a peer if necessary.
func (s *site) getFilm(ctx context.Context, v int) (film, error) {
	s.mu.Lock()
	f := s.films[v]
	wait := s.copying[v]
	var from []string
	if f == nil && wait == nil {
		wait = make(chan struct{})
		s.copying[v] = wait
		from = s.holders(v)
		go s.fetch(v, from, wait)
	}
	s.mu.Unlock()
	if f != nil {
		return f.film, nil
	}
	select {
	case <-wait:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.films[v]; f != nil {
		return f.film, nil
	}
	return nil, fmt.Errorf("film %d is not available from any of %v", v+1, from)
}

// holders returns the peers that may have a film. The first one has the original.
func (s *site) holders(v int) []string {
	list := slices.Clone(s.peers)
	if i := slices.Index(list, hostName(v%hosts)); i > 0 {
		list[0], list[i] = list[i], list[0]
	}
	return list
}

// fetch copies a film from the first of the peers that has it.
func (s *site) fetch(v int, from []string, done chan struct{}) {
	var f film
	for _, host := range from {
		f = s.fetchFrom(host, v)
		if f != nil {
			break
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f != nil {
		s.films[v] = &replica{film: f}
	}
	delete(s.copying, v)
	close(done)
}

// A fileRequest asks a peer for a file of a film, or without a name for the list of its files. A
// whole film may be too large for a response.
type fileRequest struct {
	Film int
	File string
}

// fetchFrom returns a film from a peer, or nil if the peer does not have it.
func (s *site) fetchFrom(host string, v int) film {
	var names []string
	if s.node.Call(context.Background(), host, "/film", fileRequest{Film: v}, &names) != nil {
		return nil
	}
	f := film{}
	for _, name := range names {
		var data []byte
		if s.node.Call(context.Background(), host, "/film", fileRequest{v, name}, &data) != nil {
			return nil // the peer has just deleted it
		}
		f[name] = data
	}
	return f
}

// serveRPC responds to peers with films, or with this host's state.
func (s *site) serveRPC(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path != "/film" {
		json.NewEncoder(w).Encode(s.state())
		return
	}
	var p fileRequest
	if err := json.NewDecoder(r.Body).Decode(&p); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	s.mu.Lock()
	f := s.films[p.Film]
	s.mu.Unlock()
	switch {
	case f == nil:
		http.Error(w, "this film is not here", http.StatusNotFound)
	case p.File == "":
		json.NewEncoder(w).Encode(slices.Collect(maps.Keys(f.film)))
	default:
		json.NewEncoder(w).Encode(f.film[p.File])
	}
}

func (s *site) state() state {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := state{}
	for v, f := range s.films {
		st[v] = filmState{s.viewers[v], f.spare}
	}
	return st
}

// exchangeStates tells the load table which films are here, and asks peers for their states.
func (s *site) exchangeStates(ctx context.Context) {
	viewers := 0
	for _, host := range append([]string{s.id}, s.peers...) {
		st := s.state()
		if host == s.id {
			for _, f := range st {
				viewers += f.Viewers
			}
		} else {
			st = nil
			if s.node.Call(ctx, host, "/state", nil, &st) != nil {
				continue // the peer is down: keep its last state
			}
		}
		s.states[host] = st
	}
	s.node.Table().SetObjects(service, s.states[s.id].objects())
	s.mu.Lock()
	s.ready = s.ready || len(s.states) == hosts
	s.mu.Unlock()
	s.node.Table().SetResources(lb.Resources{CPU: -1, Memory: -1, Disk: -1, Network: min(float32(viewers)/streams, 1)})
}

// objects returns the ports of the films.
func (st state) objects() []uint64 {
	list := make([]uint64, 0, len(st))
	for v := range st {
		list = append(list, uint64(firstPort+v))
	}
	slices.Sort(list)
	return list
}

// applyPlan copies films that deserve another copy, marks copies that are not needed, and deletes those if there
// is no room. All hosts make the same plan from the same states, and each does its own part.
func (s *site) applyPlan(ctx context.Context) {
	demand := make([]placement.Object, s.filmCount)
	var all []placement.Host
	names := slices.Sorted(maps.Keys(s.states))
	for v := range demand {
		demand[v].ID = uint64(firstPort + v)
	}
	for _, name := range names {
		st := s.states[name]
		for v, f := range st {
			demand[v].Demand += float64(f.Viewers)
		}
		all = append(all, placement.Host{
			MaxObjects: max(s.capacity(), len(st)),
			MaxConns:   streams,
			Objects:    st.objects(),
		})
	}
	steps, err := placement.Plan(demand, all, placement.Options{})
	if err != nil {
		panic(err) // the states of hosts are valid
	}
	for _, c := range steps.Copies {
		if names[c.Host] == s.id {
			s.getFilm(ctx, int(c.Object)-firstPort)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.films {
		f.spare = false
	}
	for _, c := range steps.Spare {
		if f := s.films[int(c.Object)-firstPort]; names[c.Host] == s.id && f != nil {
			f.worth = c.Value
			f.spare = !f.original && c.Value < 0.1
		}
	}
	s.prune()
}

func (s *site) capacity() int { return (s.filmCount+hosts-1)/hosts + spareRoom }

// prune deletes films while there are more than the host has room for.
func (s *site) prune() {
	for len(s.films) > s.capacity() {
		victim := -1
		for v, f := range s.films {
			if f.original || s.viewers[v] != 0 {
				continue
			}
			if victim < 0 || f.worth < s.films[victim].worth {
				victim = v
			}
		}
		if victim < 0 {
			return // people watch all of them: try again later
		}
		delete(s.films, victim)
	}
}
