package node

import (
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
)

// setPrices sets lb.Host.Price in a service's snapshot.
func setPrices(service string, snap *lb.Snapshot, routes map[string]route, members []reports.Member) {
	// One host's word is enough, since a host with few clients knows nothing about its responses.
	var responseBytes uint32
	for i := range members {
		m := &members[i]
		if report := frontends.FindService(m, service); report != nil && m.State != reports.Down {
			responseBytes = max(responseBytes, report.ConnStats.ResponseBytes)
		}
	}
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		h.Price = routes[h.ID].priced().Price(responseBytes)
	}
}

// measureWaits puts the rate and the mean wait of each service into this host's report.
func (n *router) measureWaits() {
	for _, s := range n.current.Load().Services {
		rate, meanWait := n.notifier.ReadMeter(s.Name)
		n.table.SetWait(s.Name, rate, meanWait)
	}
}
