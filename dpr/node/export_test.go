package node

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
)

// A Router is one run of a host's router, for tests that decide themselves when it runs.
type Router = router

// Parts are what NewRouter takes.
type Parts = routerParts

var NewRouter = newRouter

// Node returns a node that only passes calls on to the router.
func (n *Router) Node() *Node {
	node := &Node{router: n}
	node.table.Use(n.table)
	return node
}

func systemOf(s datapathtest.System) system { return system{s, s} }

// WithSystem returns the host with a double for its system.
func (h Parts) WithSystem(s datapathtest.System) Parts {
	h.system = systemOf(s)
	return h
}

// Engine returns the node's engine.
func (n *router) Engine() *dpr.Engine { return n.engine }

// Refresh returns when the engine acts on all that Status has shown.
func (n *router) Refresh() {
	if err := n.refresh(); err != nil {
		panic(err)
	}
}

// refresh does the part of a round that needs no loop.
func (n *router) refresh() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.step(nil)
	n.wiring.routesValid = false
	defer n.updatePickers(time.Now())
	return n.wire(n.current.Load())
}

// PathRetire is the path that Remove calls at each peer.
const PathRetire = pathRetire
