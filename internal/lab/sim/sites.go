package sim

import (
	"errors"
	"fmt"
	"time"

	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb/policies"
)

// RealLifetime is how long a lifetime lasts in a real cluster that runs a scenario. Prices, mean waits and the
// default policy's rules depend on absolute times, so the simulator runs them at this scale, too.
const RealLifetime = 100 * time.Millisecond

// stretch is how many times longer everything takes on the simulator's clock, where a lifetime is a second.
const stretch = time.Second / RealLifetime

// policyClock converts a time for Snapshot.Taken and Pick, which see the time of a real cluster.
func policyClock(now time.Duration) time.Duration { return origin + now/stretch }

func (sc *Scenario) validateSites() error {
	switch {
	case sc.Sites == 0 && sc.RoundTrip != 0:
		return errors.New("round_trip: it is the time between sites: give their number, too")
	case sc.Sites == 0:
		return nil
	case sc.Sites < 0 || sc.Hosts%sc.Sites != 0:
		return fmt.Errorf("sites: %d hosts cannot be divided evenly among %d", sc.Hosts, sc.Sites)
	case sc.View != viewTables || sc.Period == 0 || sc.Routers > 0:
		return errors.New("sites: only hosts with tables of their own know prices: give a period, the view tables, and no routers")
	}
	return checkRange("round_trip", sc.RoundTrip, 0, maxTime)
}

// siteOf returns the index of the site that has the host of an index. Without Sites it is 0.
func (sc *Scenario) siteOf(host int) int { return host * sc.Sites / sc.Hosts }

// oneWay returns how long a packet takes from one host's site to another's.
func (s *simulation) oneWay(from, to int32) time.Duration {
	if s.sc.siteOf(int(from)) == s.sc.siteOf(int(to)) {
		return 0
	}
	return lifetimes(s.sc.RoundTrip) / 2
}

// setPrices sets the prices of distant peers in a balancer's snapshot, as a router does by default.
func (s *simulation) setPrices(c *balancer) {
	if _, ignoresPrice := c.policy.(policies.IgnorePrice); ignoresPrice || s.sc.Sites == 0 {
		return
	}
	for i := range c.snapshot.Hosts {
		h := &c.snapshot.Hosts[i]
		roundTrip := 2 * s.oneWay(c.ownHost, hostIndex(h.ID)) / stretch
		path := price.Path{RoundTrip: roundTrip, IsFar: roundTrip >= price.FarRoundTrip, RepliesReturn: true}
		h.Price = max(h.Price, path.Price(false))
		h.Relayed = roundTrip > 0
	}
}

// measureWaits puts each host's rate, mean wait and saturation into its table, and schedules the next time. A slot counts
// as a processor.
func (s *simulation) measureWaits() {
	const interval = reports.DefaultPeriod * stretch
	s.events.push(event{s.now + interval, measure, 0})
	for i := range s.hosts {
		h := &s.hosts[i]
		rate, meanWait := h.meter.Read(h.begun, s.now/stretch)
		h.table.SetWait(serviceName, rate, meanWait, clock(s.now), interval)
	}
	for i := range s.balancers {
		c := &s.balancers[i]
		c.state.dirty = true
		if c.ownHost != none && price.AppliesOnLAN(c.policy) {
			h := &s.hosts[c.ownHost]
			processors := func() (used, capacity float64) { return h.utilization * float64(s.slots), float64(s.slots) }
			h.table.SetSaturated(serviceName, c.state.saturation.Read(c.state.dialled, clock(s.now/stretch), processors))
		}
	}
}
