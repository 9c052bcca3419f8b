package node

import (
	"cmp"
	"iter"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
)

// HashFlow implements [Node.HashFlow].
func (n *router) HashFlow(proto dpr.Proto, key dpr.FlowKey) lb.Flow {
	return n.engine.Control().Hash(cmp.Or(proto, dpr.TCP), key)
}

// BoundTo implements [Node.BoundTo].
func (n *router) BoundTo(proto dpr.Proto, client netip.Addr, frontend netip.AddrPort) (host string, isBound bool) {
	c, isBound := n.engine.Control().FindTemplate(cmp.Or(proto, dpr.TCP), dpr.FlowKey{Client: netip.AddrPortFrom(client, 0), Frontend: frontend})
	if !isBound {
		return "", false
	}
	return cmp.Or(c.ID, n.cfg.ID), true
}

// Connections implements [Node.Connections].
func (n *router) Connections() (iter.Seq[dpr.FlowInfo], error) {
	v := n.view.Load()
	return n.flows.Connections(v.own, v.cluster.Peers)
}
