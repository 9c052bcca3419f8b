package config

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/resolve"
)

// readAddr reads this host's own address. So that all hosts can have the same file, it may be left out, or be
// given by its interface or its network. Then it must fit the peers, which have been read.
func (s *Settings) readAddr(top *section) {
	var addrs []netip.Addr
	var err error
	if n := top.fields["addr"]; n == nil || n.Tag == "!!null" {
		if addrs, err = network.FindAddrs(""); err != nil && !s.controlled {
			s.failField("addr", "it is missing, and %v: give this host's address, its interface or its network", err)
		}
	}
	var place string
	top.scalar("addr", func(text string) error {
		place = text
		addrs, err = s.parseAddrs(text)
		return err
	})
	if len(addrs) == 0 || s.controlled {
		return
	}
	if slices.Contains(addrs, s.running) {
		s.Addr = s.running
		return
	}
	s.Addr = addrs[0]
	isFirstOfGossip := s.Transport != nil && len(s.Peers) == 0
	withoutLength, _, _ := strings.Cut(place, "/")
	_, parseErr := netip.ParseAddr(withoutLength)
	statesFamily := parseErr == nil // An address or a network does, but an interface does not.
	if statesFamily || isFirstOfGossip {
		return
	}
	if s.Addr, err = resolve.ChooseAddr(addrs, s.Peers); err != nil {
		s.failField("addr", "%v: start the router again when the network is up, or give this host's address", err)
	}
}

// readAddrs reads the addresses of the service at an index.
func (s *Settings) readAddrs(f *section, index int) (list []netip.Addr) {
	f.values("addrs", func(text, path string) error {
		addrs, err := s.parseAddrs(text)
		for _, a := range addrs {
			if slices.Contains(list, a) {
				return fmt.Errorf("%v appears twice: remove one", a)
			}
			f.doc.origins[fmt.Sprintf("services[%d].addrs[%d]", index, len(list))] = path
			list = append(list, a)
		}
		return err
	})
	return list
}

// parseAddrs returns an address, or this host's addresses on an interface or in a network: one of each family.
func (s *Settings) parseAddrs(text string) ([]netip.Addr, error) {
	const give = "give an IPv4 or IPv6 address, an interface or a network, such as 192.0.2.1, eth0 or 192.0.2.0/24"
	if a, err := netip.ParseAddr(text); err == nil {
		return []netip.Addr{a.Unmap()}, nil // The node says why it cannot use an address.
	}
	looksLikeAddr := strings.ContainsAny(text, ":/") || strings.Trim(text, "0123456789.") == ""
	switch p, err := netip.ParsePrefix(text); {
	case err != nil && looksLikeAddr:
		return nil, errors.New(give)
	case frontends.IsLinkLocal(p.Addr()):
		return nil, errors.New("the network " + frontends.LinkLocalAdvice)
	case err == nil:
		if err := setting.CheckPrefixLength(p); err != nil {
			return nil, err
		}
	}
	addrs, err := network.FindAddrs(text)
	if err != nil {
		return nil, fmt.Errorf("%w: %s", err, give)
	}
	return addrs, nil
}
