package node

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
)

// A serverSet is what a node knows of its program's TCP servers, so that it can end their connections when this host or
// a peer stops. It outlasts the node's routers. Several goroutines may use it at once.
type serverSet struct {
	accepted connSet
	web      webConns

	mu        sync.Mutex
	groups    map[string][]context.CancelFunc // what ends the listeners of Node.Serve, by entry host
	peerStops atomic.Pointer[[]peerStop]      // replaced under mu, and read by each request
}

// A peerStop has the connections for whose end a stopping peer waits. It never changes.
type peerStop struct {
	peer    string
	awaited map[dpr.FlowKey]bool // by inner tuple
	askedAt time.Time
}

// peerStopTimeout ends a peerStop, since later connections may have the same tuples. A stopping peer asks ten times in a
// second, but only every few seconds if it has very many connections.
const peerStopTimeout = 5 * time.Second

func (p *peerStop) isOver() bool { return time.Since(p.askedAt) >= peerStopTimeout }

func (s *serverSet) addGroup(entry string, stop context.CancelFunc) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.groups == nil {
		s.groups = make(map[string][]context.CancelFunc)
	}
	s.groups[entry] = append(s.groups[entry], stop)
}

// askToClose tells the servers that a stopping peer waits for the end of some connections. It keeps the map.
func (s *serverSet) askToClose(peer string, awaited map[dpr.FlowKey]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, stop := range s.groups[peer] {
		stop()
	}
	delete(s.groups, peer)

	stops := []peerStop{{peer: peer, awaited: awaited, askedAt: time.Now()}}
	for _, p := range s.listPeerStops() {
		if p.peer != peer && !p.isOver() {
			stops = append(stops, p)
		}
	}
	s.peerStops.Store(&stops)
}

func (s *serverSet) listPeerStops() []peerStop {
	if stops := s.peerStops.Load(); stops != nil {
		return *stops
	}
	return nil
}

func (s *serverSet) isAwaitedByPeer(inner dpr.FlowKey) bool {
	return slices.ContainsFunc(s.listPeerStops(), func(p peerStop) bool { return p.awaited[inner] && !p.isOver() })
}

// endIdle ends the idle connections that the node's listeners have accepted. It reports whether all of their
// connections are closed, and no more are being accepted.
func (s *serverSet) endIdle() (areAllClosed bool) {
	open, isAccepting := s.accepted.list()
	for _, c := range open {
		if s.web.isIdle(c.inner, c.traffic()) {
			c.end()
		}
	}
	return len(open) == 0 && !isAccepting
}

// endIdleOrSpare returns the Spare for one call of the datapath's Abort before a deadline. Only a server knows that its
// connection is idle, so the function spares all others. It ends an idle connection by itself if it can, since a close
// is gentler than a reset.
func (s *serverSet) endIdleOrSpare() datapath.Spare {
	open, _ := s.accepted.list()
	byTuple := make(map[dpr.FlowKey]*acceptedConn, len(open))
	for i := range open {
		byTuple[open[i].inner] = &open[i]
	}
	return func(inner dpr.FlowKey, traffic flowstate.Traffic) (isSpared bool) {
		if traffic.IsOver {
			return false
		}
		if !s.web.isIdle(inner, traffic) {
			return true
		}
		if c := byTuple[inner]; c != nil {
			c.end()
			return true
		}
		// At the port of one of the node's listeners, Wrap knows nothing of such a connection. It waits to be accepted, or
		// belongs to the program that this one replaces.
		return s.accepted.hasAcceptedAt(inner.Frontend.Port())
	}
}
