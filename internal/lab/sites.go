//go:build linux

package lab

import (
	"errors"
	"fmt"
	"net/netip"
	"time"
)

// A Site is a data centre, or a zone of a cloud: one Ethernet segment with a subnet of its own.
type Site struct {
	// Hosts are the site's hosts. Host k of site n, both counted from 1, has the addresses 198.19.n.k/24 and
	// 2001:db8:5:n::k/64.
	Hosts []*Host
	// FiltersSources applies [Lab.DropSpoofed] to them.
	FiltersSources bool
}

const (
	// siteGateway is the router's number in the subnet of each site.
	siteGateway = 254
	// firstSitePort is the number of the router's interface to the first site.
	firstSitePort = 101
)

// MoveToSites moves hosts to sites, which a router of [Lab.AddRouter] connects with each other and with its other
// networks. Each host gets a new eth0, new addresses and default routes, so nothing may use the hosts yet. Call it once
// for a lab, and close the lab after an error.
//
// roundTrip returns the round-trip time between the sites with the indexes a < b; see [Host.Delay]. The way to the
// router's other networks takes no time.
func (l *Lab) MoveToSites(router *Host, sites []Site, roundTrip func(a, b int) time.Duration) error {
	for from, site := range sites {
		if err := l.addSite(router, from, site); err != nil {
			return fmt.Errorf("lab: site %d: %w", from+1, err)
		}
		iface := fmt.Sprint("eth", firstSitePort+from)
		for to := range sites {
			if to == from {
				continue
			}
			if delay := roundTrip(min(from, to), max(from, to)) / 2; delay > 0 {
				if err := router.Delay(iface, delay, sitePort(to, siteGateway).Addrs...); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (l *Lab) addSite(router *Host, index int, site Site) error {
	gateway := sitePort(index, siteGateway)
	if err := l.AddPort(router, firstSitePort+index, gateway); err != nil {
		return err
	}
	for i, h := range site.Hosts {
		if _, err := l.Unplug(h, 0, Port{}); err != nil {
			return err
		}
		h.addrs = nil
		if err := errors.Join(l.AddPort(h, 0, sitePort(index, i+1)), h.AddDefaultRoutes(gateway)); err != nil {
			return err
		}
		if site.FiltersSources {
			if err := l.DropSpoofed(h); err != nil {
				return err
			}
		}
	}
	return nil
}

// AddDefaultRoutes adds a default route through each address of a router's port.
func (h *Host) AddDefaultRoutes(via Port) error {
	for _, a := range via.Addrs {
		if err := h.AddRoute(netip.PrefixFrom(a.Addr(), 0), a.Addr()); err != nil {
			return err
		}
	}
	return nil
}

// sitePort returns the interface whose addresses end in the number, at the site with the index.
func sitePort(index, number int) Port {
	return Port{Segment: fmt.Sprint("site", index+1), Addrs: []netip.Prefix{
		netip.MustParsePrefix(fmt.Sprintf("198.19.%d.%d/24", index+1, number)),
		netip.MustParsePrefix(fmt.Sprintf("2001:db8:5:%d::%d/64", index+1, number)),
	}}
}
