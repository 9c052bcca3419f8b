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
	period    = 200 * time.Millisecond
)

// room returns how many films fit on a host: one more than it starts with.
func room(films int) int { return (films+hosts-1)/hosts + 1 }

// policy chooses the holder of a film that has the fewest viewers. If all holders are full, the viewer stays with the
// dialled host, which says so.
func policy() lb.Policy {
	const stream = 0.9 / streams // a little less than its share, since the policy never fills a host completely
	load := policies.ResourceLoad{Demand: lb.Resources{Network: stream}}
	return policies.Holders{Load: load, Fallback: policies.Stay{}}
}

// A site is the web server of a host, with its films.
type site struct {
	index     int
	filmCount int
	places    bool // it copies and deletes films
	node      *node.Node

	states [hosts]state // of all hosts, nil until a host has answered; only run uses it

	mu      sync.Mutex
	ready   bool // set once all hosts have reported their films and are eligible; never cleared
	films   map[int]film
	viewers map[int]int // by film
}

// A state is a host's report: the films that it holds, each with its number of viewers.
type state map[int]int

// newSite returns the i-th host's site, which starts with the originals of every third film.
func newSite(i int, films []film, places bool) *site {
	s := &site{index: i, filmCount: len(films), places: places, films: map[int]film{}, viewers: map[int]int{}}
	for v, f := range films {
		if origin(v) == i {
			s.films[v] = f
		}
	}
	return s
}

// origin returns the host that has the original of a film. It never deletes that.
func origin(v int) int { return v % hosts }

func hostName(i int) string { return fmt.Sprintf("h%d", i+1) }

// clusterKey is new for each run. Hosts in other processes get it with their roles.
var clusterKey = fmt.Sprintf("%x", rand.Text())

// config returns the configuration of the site's node.
func (s *site) config(addr netip.Addr, key string) node.Config {
	films := node.Service{Name: service, Policy: policy()}
	films.SetPorts(node.PortRange{First: firstPort, Last: uint16(firstPort + s.filmCount - 1)})
	return node.Config{
		ID: hostName(s.index), Addr: addr, Peers: reportAddrs(), Period: period, Handler: http.HandlerFunc(s.serveRPC),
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
	ports := []uint16{statePort}
	for v := range s.filmCount {
		ports = append(ports, uint16(firstPort+v))
	}
	for _, port := range ports {
		ln, err := listen(port)
		if err != nil {
			return err
		}
		go server.Serve(ln)
	}
	tick := time.NewTicker(period)
	defer tick.Stop()
	for {
		s.exchangeStates(ctx)
		if s.places && s.isReady() {
			s.applyPlan(ctx)
		}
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

func (s *site) isReady() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ready
}

// ServeHTTP serves the film of the dialled port. It turns a new viewer away if this host is full, or lacks the film.
func (s *site) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !s.isReady() {
		http.Error(w, "this host does not know the others yet", http.StatusServiceUnavailable)
		return
	}
	v := filmAt(r.Context().Value(http.LocalAddrContextKey).(net.Addr))
	if v < 0 {
		json.NewEncoder(w).Encode(s.state())
		return
	}
	name := strings.TrimPrefix(r.URL.Path, "/")
	f := s.film(v)
	isOneTooMany := name == playlist && s.state().viewers() > streams // this viewer is counted already
	if f == nil || isOneTooMany {
		http.Error(w, "no host with this film has room for another viewer", http.StatusServiceUnavailable)
		return
	}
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

// film returns a film, or nil if this host does not hold it.
func (s *site) film(v int) film {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.films[v]
}

// A fileRequest asks a peer for a file of a film, or without a name for the list of its files. A
// whole film may be too large for a response.
type fileRequest struct {
	Film int
	File string
}

// fetch returns a film from the host that has its original.
func (s *site) fetch(ctx context.Context, v int) (film, error) {
	host := hostName(origin(v))
	var names []string
	if err := s.node.Call(ctx, host, "/film", fileRequest{Film: v}, &names); err != nil {
		return nil, err
	}
	f := film{}
	for _, name := range names {
		var data []byte
		if err := s.node.Call(ctx, host, "/film", fileRequest{v, name}, &data); err != nil {
			return nil, err
		}
		f[name] = data
	}
	return f, nil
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
	f := s.film(p.Film)
	switch {
	case f == nil:
		http.Error(w, "this film is not here", http.StatusNotFound)
	case p.File == "":
		json.NewEncoder(w).Encode(slices.Collect(maps.Keys(f)))
	default:
		json.NewEncoder(w).Encode(f[p.File])
	}
}

func (s *site) state() state {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := state{}
	for v := range s.films {
		st[v] = s.viewers[v]
	}
	return st
}

// exchangeStates tells the load table which films and how many viewers are here, and asks peers for their states.
func (s *site) exchangeStates(ctx context.Context) {
	own := s.state()
	s.node.Table().SetObjects(service, own.objects())
	s.node.Table().SetResources(lb.Resources{CPU: -1, Memory: -1, Disk: -1, Network: min(float32(own.viewers())/streams, 1)})

	knowsAll := true
	for i := range hosts {
		var st state
		if i == s.index {
			s.states[i] = own
		} else if s.node.Call(ctx, hostName(i), "/state", nil, &st) == nil { // a silent peer keeps its last state
			s.states[i] = st
		}
		knowsAll = knowsAll && s.states[i] != nil
	}
	if !s.isReady() && knowsAll && s.canRedirectToAll() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.ready = true
	}
}

// canRedirectToAll reports whether the router knows the films of each host, and may send it viewers. At the start, that
// takes longer than the first call to a peer.
func (s *site) canRedirectToAll() bool {
	known := 0
	for _, h := range s.node.Table().Snapshot(service).Hosts {
		if h.Eligible() && len(h.Objects) > 0 {
			known++
		}
	}
	// The table has only what hosts report. The router also excludes a peer until it has found a path to it.
	isExcluded := func(h node.HostStatus) bool { return h.Excluded[service] != "" }
	return known == hosts && !slices.ContainsFunc(s.node.Status().Hosts, isExcluded)
}

// viewers returns the number of viewers of all films.
func (st state) viewers() (sum int) {
	for _, n := range st {
		sum += n
	}
	return sum
}

// without returns the films that are not in another state, in ascending order.
func (st state) without(other state) []int {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(st)), func(v int) bool {
		_, isInOther := other[v]
		return isInOther
	})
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

// applyPlan makes the copies that the present viewers call for. All hosts make the same plan from the same states, and
// each does its own part.
func (s *site) applyPlan(ctx context.Context) {
	demand := make([]placement.Object, s.filmCount)
	for v := range demand {
		demand[v].ID = uint64(firstPort + v)
	}
	var all []placement.Host
	for _, st := range s.states {
		for v, viewers := range st {
			demand[v].Demand += float64(viewers)
		}
		all = append(all, placement.Host{MaxObjects: room(s.filmCount), MaxConns: streams, Objects: st.objects()})
	}
	// The viewers of one moment are a noisy estimate, so a copy must promise to save a whole one.
	steps, err := placement.Plan(demand, all, placement.Options{MinValue: 1, HasOrigin: true})
	if err != nil {
		panic(err) // the states of hosts are valid
	}
	for _, c := range steps.Copies {
		if c.Host == s.index && s.makeRoom(steps.Spare, c.Value) {
			s.copyFilm(ctx, int(c.Object)-firstPort)
		}
	}
}

// makeRoom reports whether there is room for a new copy that is worth so much. If this host is full, it deletes the
// first spare copy that is worth less, and that nobody watches here.
func (s *site) makeRoom(spare []placement.Copy, worth float64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	hasRoom := func() bool { return len(s.films) < room(s.filmCount) }
	for _, c := range spare {
		if hasRoom() || c.Value >= worth {
			break
		}
		v := int(c.Object) - firstPort
		if c.Host == s.index && origin(v) != s.index && s.viewers[v] == 0 {
			delete(s.films, v)
		}
	}
	return hasRoom()
}

// copyFilm copies a film to this host. If that fails, the next plan asks for it again.
func (s *site) copyFilm(ctx context.Context, v int) {
	f, err := s.fetch(ctx, v)
	if err != nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.films[v] = f
}
