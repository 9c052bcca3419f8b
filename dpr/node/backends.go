package node

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/setting"
	"github.com/carom-dpr/carom/loadinfo"
)

// A NATBackend is a serving host that runs no router; carom.yaml lists these under servers. It is reached by
// NAT, so it needs nothing but its server program. It sends no reports, so each node relies on health checks
// and on its own count of the connections that it has sent there.
type NATBackend struct {
	// ID names the host. It must differ from the IDs of all peers.
	ID string
	// Services maps names from Config.Services to the endpoints that the host listens on: one for IPv4,
	// one for IPv6, or both. The host gets no connections for other services or address families.
	Services map[string][]netip.AddrPort
	// Weight is the host's capacity relative to its peers, such as new(50). Nil means 100, and 0 no new
	// connections.
	Weight *int
}

const defaultBackendWeight = 100

// cloneBackends makes a deep copy, so that the caller may change the original.
func cloneBackends(list []NATBackend) []NATBackend {
	list = slices.Clone(list)
	for i := range list {
		list[i].Weight, list[i].Services = cloneWeight(list[i].Weight), maps.Clone(list[i].Services)
		for name, at := range list[i].Services {
			list[i].Services[name] = slices.Clone(at)
		}
	}
	return list
}

// weight returns the weight to use in snapshots.
func (s *NATBackend) weight() uint16 {
	if s.Weight == nil {
		return defaultBackendWeight
	}
	return uint16(*s.Weight)
}

// listBackends returns the NAT backends that the engine must know: configured ones, and removed ones that still
// have connections. It skips any that share an ID with a peer.
func (s *setup) listBackends(peers map[string]loadinfo.Member) (list []NATBackend) {
	for _, backend := range slices.Concat(s.NATBackends, s.removedBackends) {
		if _, taken := peers[backend.ID]; !taken {
			list = append(list, backend)
		}
	}
	return list
}

// findBackend returns the configured NAT backend with an ID, or nil.
func (s *setup) findBackend(id string) *NATBackend {
	for i := range s.NATBackends {
		if s.NATBackends[i].ID == id {
			return &s.NATBackends[i]
		}
	}
	return nil
}

// protoOf returns the protocol of a current or former service.
func (s *setup) protoOf(service string) dpr.Proto {
	for _, known := range slices.Concat(s.Services, s.formerServices) {
		if known.Name == service {
			return known.Proto
		}
	}
	return 0
}

// natSources returns the default source addresses for connections to NAT backends: the node address, and the
// first service address of the other family.
func (c *Config) natSources() []netip.Addr {
	list := []netip.Addr{c.Addr}
	for _, s := range c.Services {
		for _, a := range s.Addrs {
			if a.Unmap().Is4() != c.Addr.Unmap().Is4() {
				return append(list, a)
			}
		}
	}
	return list
}

func (c *Config) validateBackends() error {
	for i := range c.NATBackends {
		if err := c.validateBackend(i); err != nil {
			return setting.Within(setting.Item("NATBackends", i), err)
		}
	}
	return c.validateNAT()
}

// validateNAT rejects a NAT port range that overlaps other configured ports.
func (c *Config) validateNAT() error {
	first, last := c.NAT.Ports()
	within := func(port uint16) bool { return len(c.NATBackends) > 0 && first <= port && port <= last }
	taken := func(by string) error {
		return setting.Errorf("NAT", "%d-%d, the source ports of connections to servers, overlap with %s: give another range", first, last, by)
	}
	switch {
	case within(c.TunnelPort):
		return taken("tunnel_port")
	case within(c.ReportPort):
		return taken("report_port")
	}
	for _, s := range c.Services {
		own := func(a netip.Addr) bool { return slices.Contains(c.NAT.Sources, a) }
		if len(c.NATBackends) > 0 && findSharedPort(s.Ports(), PortRange{first, last}) != 0 && slices.ContainsFunc(s.Addrs, own) {
			return taken(fmt.Sprintf("service %q", s.Name))
		}
	}
	return nil
}

func (c *Config) validateBackend(i int) error {
	s := &c.NATBackends[i]
	switch {
	case !loadinfo.ValidID(s.ID):
		return invalidID(s.ID)
	case s.ID == c.ID:
		return setting.Errorf("ID", "is this host's own: give another")
	case slices.ContainsFunc(c.NATBackends[:i], func(o NATBackend) bool { return o.ID == s.ID }):
		return setting.Errorf("ID", "is used twice: give each server its own")
	case !isValidWeight(s.Weight):
		return setting.Errorf("Weight", "%d: give 0 to %d", *s.Weight, maxWeight)
	case len(s.Services) == 0:
		return setting.Errorf("Services", "is empty: give the endpoints of at least one service")
	}
	for name, list := range s.Services {
		if err := c.validateEndpoints(name, list); err != nil {
			return setting.Errorf("Services", "%q: %w", name, err)
		}
		for _, o := range c.NATBackends[:i] {
			if at := findSharedEndpoint(list, o.Services[name]); at.IsValid() {
				return setting.Errorf("Services", "%q: %v is an endpoint of %q, too, and would get the shares of both: leave one out",
					name, at, o.ID)
			}
		}
	}
	return nil
}

// findSharedEndpoint returns an endpoint that is in both lists, or the zero value.
func findSharedEndpoint(a, b []netip.AddrPort) (at netip.AddrPort) {
	for _, x := range a {
		for _, y := range b {
			if x.Addr().Unmap() == y.Addr().Unmap() && x.Port() == y.Port() {
				return x
			}
		}
	}
	return at
}

func (c *Config) validateEndpoints(name string, list []netip.AddrPort) error {
	if !slices.ContainsFunc(c.Services, func(s Service) bool { return s.Name == name }) {
		return errors.New("is not among the services: give the name of one")
	}
	if len(list) == 0 {
		return errors.New("has no endpoint: give an address and a port")
	}
	own := append(c.frontendAddrs(), c.Addr)
	for i, at := range list {
		is4 := at.Addr().Unmap().Is4()
		switch {
		case !isUnicast(at.Addr()) || at.Addr().IsLoopback() || at.Port() == 0:
			return fmt.Errorf("%v: give the unicast address and the port of its server", at)
		case slices.Contains(own, at.Addr().Unmap()):
			return fmt.Errorf("%v is this host's own address: it needs no entry", at)
		case !slices.ContainsFunc(c.NAT.Sources, func(a netip.Addr) bool { return a.Unmap().Is4() == is4 }):
			return fmt.Errorf("%v: this host has no address of its family to connect from: give one to a service in addrs", at)
		case slices.ContainsFunc(list[:i], func(o netip.AddrPort) bool { return o.Addr().Unmap().Is4() == is4 }):
			return fmt.Errorf("%v: another endpoint has the same address family: give at most one per family", at)
		}
	}
	return nil
}

// NATBackendStatus is the state of a NAT backend, as this host sees it.
type NATBackendStatus struct {
	// ID identifies the backend.
	ID string
	// Weight is its capacity.
	Weight uint16
	// Services holds its services, by name.
	Services map[string]NATBackendService
}

// NATBackendService is the state of one service on a NAT backend.
type NATBackendService struct {
	// Proto is the service's protocol.
	Proto dpr.Proto
	// Endpoints are the addresses that the server listens on.
	Endpoints []netip.AddrPort
	// Healthy says that they pass their checks.
	Healthy bool
	// Conns is the number of connections that this host has redirected to it.
	Conns int
}
