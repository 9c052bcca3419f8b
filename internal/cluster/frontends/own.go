// Package frontends keeps track of the frontend addresses (VIPs), at which this host and its peers serve. It says which of
// the configured addresses this host has (own.go), which address of a peer corresponds to each (counterparts.go), and
// which addresses a peer may claim (filter.go). It keeps no state: an [Own] is an immutable value.
package frontends

import (
	"log/slog"
	"net/netip"
	"reflect"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/network"
)

// Somebody may remove an address from a running host. If it is the node address, the host falls silent, and a
// peer takes over. If it is any other address, the host's reports mark it as absent, so that peers redirect
// nothing to it. Connections that use it behave as they would without carom.

// Config is what a host's configuration says about its addresses.
type Config struct {
	ID   string
	Node netip.AddrPort
	// Services has an entry for each range of ports, and those of one service are adjacent. Removed services follow.
	Services []dpr.Service
	// AliasPrefixes are the networks in which peers may have frontends. If there are none, a peer's frontend must be
	// its node address, or lie in a network of this host's services.
	AliasPrefixes []netip.Prefix
}

// Own says which of the configured addresses this host has. The zero value has none.
type Own struct {
	Config
	// Lost lists the addresses that are not on this host.
	Lost []netip.Addr

	seen []netip.Addr // the configured addresses that this host has, or once had
	// withheld are the configured addresses that lie in this host's networks, but that it has never had. Reports leave
	// them out, since a peer would otherwise take over a mistyped address.
	withheld []netip.Addr
	networks []netip.Prefix // the network of each configured address; these decide which addresses peers may have
}

// Next finds out which addresses of a configuration this host has now, and logs losses. It returns o itself if nothing
// has changed.
func (o *Own) Next(cfg Config, link network.Addrs, log *slog.Logger) *Own {
	configured := sortUnique(append(cfg.Addrs(), cfg.Node.Addr()))
	now := &Own{Config: cfg, Lost: link.MissingAddrs(configured)}
	for _, a := range configured {
		network := link.OnLinkPrefix(a)
		now.networks = append(now.networks, network)
		switch {
		case !now.IsLost(a) || slices.Contains(o.seen, a):
			now.seen = append(now.seen, a)
		case network.IsValid():
			now.withheld = append(now.withheld, a)
		}
	}
	switch {
	case reflect.DeepEqual(o, now):
		return o
	case slices.Equal(o.Lost, now.Lost):
	case len(now.Lost) > 0:
		log.Warn("configured addresses are not on this host: unless they move between hosts, as with VRRP, restore them or change the configuration", "event", "address-gone", "addrs", now.Lost)
	default:
		log.Info("all configured addresses are on this host again", "event", "address-back")
	}
	return now
}

// Addrs returns the addresses of all services, sorted. It includes those of removed services, because peers must
// reply from them while their connections last.
func (c *Config) Addrs() (list []netip.Addr) {
	for i := range c.Services {
		list = append(list, c.Services[i].Addrs...)
	}
	return sortUnique(list)
}

// Offered iterates over the services that are not removed, each with its first range of ports.
func (c *Config) Offered(yield func(*dpr.Service) bool) {
	for i := range c.Services {
		s := &c.Services[i]
		isFirstRange := i == 0 || s.Name != c.Services[i-1].Name
		if s.Removed || !isFirstRange {
			continue
		}
		if !yield(s) {
			return
		}
	}
}

// Ports returns the first and the last port of each range at which a service is offered.
func (c *Config) Ports(service string) (ranges [][2]uint16) {
	for i := range c.Services {
		if s := &c.Services[i]; s.Name == service && !s.Removed {
			ranges = append(ranges, [2]uint16{s.Port, max(s.Port, s.PortEnd)})
		}
	}
	return ranges
}

// Offers reports whether a service that is not removed has the address.
func (c *Config) Offers(a netip.Addr) bool {
	return slices.ContainsFunc(c.Services, func(s dpr.Service) bool { return !s.Removed && slices.Contains(s.Addrs, a) })
}

// IsLost reports whether an address of the configuration is not on this host.
func (o *Own) IsLost(a netip.Addr) bool { return slices.Contains(o.Lost, a) }

// Missed returns the configured addresses that this host lacks and still needs: the node address, and those of services
// that are not removed.
func (o *Own) Missed() []netip.Addr {
	return slices.DeleteFunc(slices.Clone(o.Lost), func(a netip.Addr) bool { return a != o.Node.Addr() && !o.Offers(a) })
}

// Reportable returns the addresses that this host's reports may list as its frontends. These are the addresses of all
// services, except those that lie in this host's networks and that it has never had.
func (o *Own) Reportable() []netip.Addr {
	return slices.DeleteFunc(o.Addrs(), func(a netip.Addr) bool { return slices.Contains(o.withheld, a) })
}

// AsReported returns a copy of a service's addresses as reports list them; see reports.ServiceReport. An address that
// this host lacks is replaced by 0.0.0.0 or ::, so the others keep their positions. An address that this host never had
// does not count as lacking if it is outside this host's networks, since it may be routed here.
func (o *Own) AsReported(addrs []netip.Addr) []netip.Addr {
	list := slices.Clone(addrs)
	for i, a := range list {
		hadAndLost := o.IsLost(a) && slices.Contains(o.seen, a)
		lacking := hadAndLost || slices.Contains(o.withheld, a)
		switch {
		case lacking && a.Is4():
			list[i] = netip.IPv4Unspecified()
		case lacking:
			list[i] = netip.IPv6Unspecified()
		}
	}
	return list
}

// IsUnicast reports whether an address is a unicast address that is usable without a zone. Loopback addresses pass.
func IsUnicast(a netip.Addr) bool {
	a = a.Unmap()
	return a.IsValid() && a.Zone() == "" && !a.IsUnspecified() && !a.IsMulticast() && !IsLinkLocal(a)
}

// IsLinkLocal reports whether an address is an IPv6 link-local address. It is unusable without a zone, which means
// nothing to other hosts.
func IsLinkLocal(a netip.Addr) bool { return a.Unmap().Is6() && a.IsLinkLocalUnicast() }

// LinkLocalAdvice follows an address for which [IsLinkLocal] holds in an error.
const LinkLocalAdvice = "is link-local: give an address that is valid beyond one link, such as a global or a unique local one"

// sortUnique sorts the addresses and removes duplicates.
func sortUnique(list []netip.Addr) []netip.Addr {
	slices.SortFunc(list, netip.Addr.Compare)
	return slices.Compact(list)
}
