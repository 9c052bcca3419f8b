package spec

import (
	"crypto/sha256"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// Endpoints returns the protocols, addresses and ports of this host's services. It includes those of the former services,
// marked as Removed, as far as no current service has them.
func (sp *Spec) Endpoints(former []Service) []dpr.Service {
	list := make([]dpr.Service, 0, len(sp.Services)+len(former))
	for i := range sp.Services {
		list = append(list, sp.Services[i].Endpoints()...)
	}
	for i := range former {
		list = append(list, former[i].EndpointsNotIn(list)...)
	}
	return list
}

// Endpoints returns an entry for each range of ports.
func (s *Service) Endpoints() (list []dpr.Service) {
	for _, r := range s.Ports {
		list = append(list, dpr.Service{
			Name:    s.Name,
			Proto:   s.Proto,
			Port:    r.First,
			PortEnd: r.Last,
			Addrs:   slices.Clone(s.Addrs),
		})
	}
	return list
}

// EndpointsNotIn returns the service's endpoints that are not in the list, marked as Removed.
func (s *Service) EndpointsNotIn(list []dpr.Service) (rest []dpr.Service) {
	for _, part := range s.Endpoints() {
		rest = append(rest, subtractEndpoints(part, list)...)
	}
	return rest
}

// subtractEndpoints returns the endpoints of s that are not in the list, marked as Removed.
func subtractEndpoints(s dpr.Service, list []dpr.Service) (rest []dpr.Service) {
	for _, a := range s.Addrs {
		ranges := []PortRange{{s.Port, max(s.Port, s.PortEnd)}}
		for _, o := range list {
			if o.Proto == s.Proto && subnet.Covered(o.Addrs, a) {
				ranges = subtractPorts(ranges, o.Port, max(o.Port, o.PortEnd))
			}
		}
		for _, r := range ranges {
			rest = addEndpoint(rest, dpr.Service{
				Name:    s.Name,
				Proto:   s.Proto,
				Port:    r.First,
				PortEnd: r.Last,
				Addrs:   []netip.Addr{a},
				Removed: true,
			})
		}
	}
	return rest
}

// subtractPorts removes the ports from first to last from the ranges.
func subtractPorts(ranges []PortRange, first, last uint16) (rest []PortRange) {
	for _, r := range ranges {
		if last < r.First || r.Last < first {
			rest = append(rest, r)
			continue
		}
		if r.First < first {
			rest = append(rest, PortRange{r.First, first - 1})
		}
		if last < r.Last {
			rest = append(rest, PortRange{last + 1, r.Last})
		}
	}
	return rest
}

// addEndpoint adds s to the list, merging it into an entry with the same ports if there is one.
func addEndpoint(list []dpr.Service, s dpr.Service) []dpr.Service {
	for i := range list {
		if list[i].Port == s.Port && list[i].PortEnd == s.PortEnd {
			list[i].Addrs = append(list[i].Addrs, s.Addrs...)
			return list
		}
	}
	return append(list, s)
}

// Addresses returns what the specification says about this host's addresses, with those of the former services.
func (sp *Spec) Addresses(former []Service) frontends.Config {
	return frontends.Config{
		ID:            sp.ID,
		Node:          netip.AddrPortFrom(sp.Addr, sp.TunnelPort),
		Services:      sp.Endpoints(former),
		AliasPrefixes: sp.AliasPrefixes,
	}
}

// FrontendAddrs returns the addresses of all services, former ones included, without duplicates.
func (sp *Spec) FrontendAddrs(former []Service) []netip.Addr {
	return new(sp.Addresses(former)).Addrs()
}

// OwnReport returns the part of this host's report that comes from the configuration.
func (sp *Spec) OwnReport() reports.Self {
	self := reports.Self{
		Cluster:   sp.Cluster,
		ID:        sp.ID,
		Node:      netip.AddrPortFrom(sp.Addr, sp.TunnelPort),
		Frontends: sp.FrontendAddrs(nil),
		Weight:    new(sp.Weight),
	}
	for _, service := range sp.Services {
		self.Services = append(self.Services, reports.LocalService{
			Name:      service.Name,
			Weight:    new(service.Weight),
			Frontends: service.Addrs,
			Ports:     service.PortPairs(),
			Rules:     service.rulesAt(sp.ID),
		})
	}
	return self
}

// HashSeed returns the seed of the flow hashes, which all hosts must share for as long as the cluster lives. So it
// comes from the cluster's name: with a seed from the key, a key change would move the clients of consistent policies.
// Hosts of different releases must derive the same seed, so the derivation must not change.
func (sp *Spec) HashSeed() [16]byte {
	sum := sha256.Sum256([]byte("carom flow hash seed\x00" + sp.Cluster))
	return [16]byte(sum[:16])
}
