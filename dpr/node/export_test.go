package node

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
)

func systemOf(s datapathtest.System) system { return system{s, s} }

// WithSystem returns the host with a double for its system.
func (h Host) WithSystem(s datapathtest.System) Host {
	h.system = systemOf(s)
	return h
}

// Pinned returns the host as one whose connections survive its router.
func (h Host) Pinned() Host {
	h.pinned = true
	return h
}

// Engine returns the node's engine.
func (n *Node) Engine() *dpr.Engine { return n.engine }

// Refresh returns when the engine acts on all that Status has shown.
func (n *Node) Refresh() {
	if err := n.refresh(); err != nil {
		panic(err)
	}
}

// refresh does the part of a round that needs no loop.
func (n *Node) refresh() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.step(nil, nil)
	n.wiring.routesValid = false
	defer n.updatePickers(time.Now())
	return n.wire(n.current.Load())
}
