package pickers

import (
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/wiring"
	"github.com/carom-dpr/carom/lb"
)

// setPrices sets lb.Host.Price and Relayed by the path to each host in a service's snapshot. A
// pricing wrapper around the policy may turn prices off, or ask for those of relayed replies. setPrices returns the
// policy without that wrapper. mayRelay is false for the dialer, whose replies take no detour.
func setPrices(policy lb.Policy, snap *lb.Snapshot, routes map[string]wiring.Route, mayRelay bool) lb.Policy {
	policy, prices := choices.UnwrapPricing(policy)
	if prices == choices.PriceNone {
		return policy // Without prices in the snapshot, redispatch and the subscriptions to load notices ignore them, too.
	}
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		h.Price = max(h.Price, routes[h.ID].Price(mayRelay && prices == choices.PriceRelayed)) // The table may have set the LAN price.
		h.Relayed = mayRelay && routes[h.ID].RepliesReturn
	}
	return policy
}

// mayHaveLANPrices reports whether near peers can have a price for a service.
//
// Only a queue of requests makes clients spill over. UDP has none, and a program's own load may have any unit. A
// persistent service places a client for many connections.
func mayHaveLANPrices(s *spec.Service) bool {
	policy, prices := choices.UnwrapPricing(s.Policy)
	hasRequestQueue := s.Proto == dpr.TCP && s.Load == nil
	return prices != choices.PriceNone && hasRequestQueue && s.Persistence == 0 && price.AppliesOnLAN(choices.ByValue(policy))
}

// saturationKey is the key of a service's price.Saturation in lb.Snapshot.Memory.
type saturationKey struct{}

// ReportSaturation tells the load table which services saturate this host, so that near peers have the LAN price in its
// snapshots. Call it in each round.
func (b *Builder) ReportSaturation(sp *spec.Spec, now time.Time) {
	if b.Processors == nil || now.Sub(b.saturationReadAt) < price.MinReadSpan {
		return
	}
	b.saturationReadAt = now
	processors := sync.OnceValues(func() (used, capacity float64) {
		use, _ := b.Processors.Measure(now) // An unknown use is zero, which saturates nothing.
		return use.Used, use.Capacity
	})
	for i := range sp.Services {
		s := &sp.Services[i]
		counts := b.Engine.Control().Load.Service(s.Name)
		clients := counts.Served + counts.RedirectedOut + b.Dialer.Service(s.Name).Opened()
		saturation, _ := b.Deadlines.Of(s.Name).Memory.LoadOrStore(saturationKey{}, new(price.Saturation))
		isSaturated := mayHaveLANPrices(s) && saturation.(*price.Saturation).Read(clients, now, processors)
		b.Table.SetSaturated(s.Name, isSaturated)
	}
}
