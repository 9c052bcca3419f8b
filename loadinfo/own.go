package loadinfo

import (
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// own describes this host on its own board.
type own struct {
	set         bool
	cluster     ClusterID
	ID          string
	Incarnation uint64
	Node        netip.AddrPort
	dialled     []netip.Addr
	weight      uint16
	state       State
	resources   lb.Resources
	named       []NamedResource
	sampled     time.Time // when named was set
	takeovers   []HostHash
	holds       Holdings
	services    []ownService
	seq         uint64
}

type ownService struct {
	name      string
	id        ServiceID
	conns     lb.Gauge
	weight    uint16
	healthy   bool
	slow      bool
	full      bool
	conduct   ConnStats
	frontends []netip.Addr
	since     time.Time // when it began to accept connections; zero if it does not
}

func (o *own) service(id ServiceID) *ownService {
	for i := range o.services {
		if o.services[i].id == id {
			return &o.services[i]
		}
	}
	return nil
}

// touch updates since when each service accepts connections.
func (o *own) touch(now time.Time) {
	for i := range o.services {
		s := &o.services[i]
		if open := o.state == Up && s.healthy && s.weight > 0; !open {
			s.since = time.Time{}
		} else if s.since.IsZero() {
			s.since = now
		}
	}
}

// taking returns how long the service has been accepting connections at now; at least 1 ns,
// or 0 if it does not.
func (s *ownService) taking(now time.Time) time.Duration {
	if s.since.IsZero() {
		return 0
	}
	return max(age(s.since, now), 1)
}

func (o *own) report(now time.Time) Report {
	r := Report{
		Cluster: o.cluster, ID: o.ID, Incarnation: o.Incarnation, Seq: o.seq, Weight: o.weight, State: o.state,
		Node: o.Node, Frontends: o.dialled, Resources: o.resources, Takeovers: o.takeovers, HoldingsVersion: o.holds.Version,
	}
	for _, s := range o.services {
		r.Services = append(r.Services, s.report(now))
	}
	for _, x := range o.named {
		x.Age += age(o.sampled, now)
		r.NamedResources = append(r.NamedResources, x)
	}
	return r
}

func (s *ownService) report(now time.Time) ServiceReport {
	return ServiceReport{
		ID: s.id, Conns: uint32(max(s.conns.Load(), 0)), Weight: s.weight, Healthy: s.healthy, Slow: s.slow,
		Full: s.full, Frontends: s.frontends, Uptime: s.taking(now), ConnStats: s.conduct,
	}
}
