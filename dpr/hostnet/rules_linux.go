package hostnet

import (
	"errors"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
)

// ruleProtocol marks the routing rules of this package: "ip rule show protocol 108".
const ruleProtocol = 108

// syncRules makes answers from shadow addresses take the same routes as answers from the
// services' own addresses, on a host that routes by source. Elsewhere it adds no rule.
func (n *Net) syncRules() error {
	var errs []error
	for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
		rules, err := listed(func() ([]netlink.Rule, error) { return n.nl.RuleList(family) })
		if err != nil {
			errs = append(errs, ignore(err, unix.EAFNOSUPPORT, unix.EOPNOTSUPP))
			continue
		}
		want := n.ruleLike(rules, family)
		for _, r := range rules {
			if r.Protocol != ruleProtocol {
				continue
			}
			if want != nil && r.Table == want.Table && r.Priority == want.Priority {
				want = nil
				continue
			}
			errs = append(errs, ignore(n.nl.RuleDel(&r), unix.ENOENT))
		}
		if want != nil {
			errs = append(errs, ignore(n.nl.RuleAdd(want), unix.EEXIST))
		}
	}
	return wrap(errors.Join(errs...), "routing rules for answers from shadow addresses")
}

// ruleLike copies the first rule for a service's own address, for shadow addresses. It
// returns nil if there is no such rule, or no shadow address.
func (n *Net) ruleLike(rules []netlink.Rule, family int) *netlink.Rule {
	if len(n.datapath.shadowed) == 0 {
		return nil
	}
	for _, r := range rules {
		bySource := r.Src != nil && r.Dst == nil && r.IifName == "" && r.OifName == "" && !r.Invert && r.Protocol != ruleProtocol
		if bySource && r.Table != unix.RT_TABLE_LOCAL && n.isDialledWithin(r.Src) {
			like := netlink.NewRule()
			like.Family, like.Priority, like.Table, like.Protocol = family, r.Priority, r.Table, ruleProtocol
			like.Src = shadowNet(family == unix.AF_INET)
			return like
		}
	}
	return nil
}

func (n *Net) isDialledWithin(network *net.IPNet) bool {
	return slices.ContainsFunc(n.services, func(s dpr.Service) bool {
		return slices.ContainsFunc(s.Addrs, func(a netip.Addr) bool { return network.Contains(a.Unmap().AsSlice()) })
	})
}

// shadowNet returns the network that contains all shadow addresses of a family.
func shadowNet(is4 bool) *net.IPNet {
	if is4 {
		return &net.IPNet{IP: net.IP{shadowPrefix4 >> 8, 0, 0, 0}, Mask: net.CIDRMask(4, 32)}
	}
	ip := shadow6(netip.IPv6Unspecified(), 0).As16()
	clear(ip[4:])
	return &net.IPNet{IP: ip[:], Mask: net.CIDRMask(32, 128)}
}

// removeRules removes the rules that routers have left.
func removeRules(nl *netlink.Handle) error {
	var errs []error
	for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
		rules, err := listed(func() ([]netlink.Rule, error) { return nl.RuleList(family) })
		errs = append(errs, ignore(err, unix.EAFNOSUPPORT, unix.EOPNOTSUPP))
		for _, r := range rules {
			if r.Protocol == ruleProtocol {
				errs = append(errs, ignore(nl.RuleDel(&r), unix.ENOENT))
			}
		}
	}
	return errors.Join(errs...)
}
