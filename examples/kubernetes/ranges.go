//go:build linux

package main

import (
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
)

// listStrangers returns the clients that kube-proxy drops because of a Service's loadBalancerSourceRanges. It does so on
// every node, so the router leaves them at the node that they dial. If it redirected them, a node that gets only their
// datagrams would seem not to answer, and be ejected.
func listStrangers(s *corev1.Service) (strangers []netip.Prefix) {
	var admitted []netip.Prefix
	for _, text := range s.Spec.LoadBalancerSourceRanges {
		p, err := netip.ParsePrefix(strings.TrimSpace(text))
		if err != nil || p.Addr().Is4In6() {
			return nil // kube-proxy also admits by forms such as 010.0.0.0/8, and those clients must stay balanced
		}
		admitted = append(admitted, p)
	}
	for _, zero := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		family := netip.PrefixFrom(zero, 0)
		if slices.ContainsFunc(admitted, family.Overlaps) { // kube-proxy leaves a family without ranges open
			strangers = append(strangers, subtract(family, admitted)...)
		}
	}
	return strangers
}

// subtract returns the parts of whole that are in none of the holes.
func subtract(whole netip.Prefix, holes []netip.Prefix) []netip.Prefix {
	holes = slices.DeleteFunc(slices.Clone(holes), func(h netip.Prefix) bool { return !h.Overlaps(whole) })
	if len(holes) == 0 {
		return []netip.Prefix{whole}
	}
	bits := whole.Bits()
	if slices.ContainsFunc(holes, func(h netip.Prefix) bool { return h.Bits() <= bits }) {
		return nil
	}
	raw := whole.Addr().AsSlice()
	raw[bits/8] |= 0x80 >> (bits % 8)
	middle, _ := netip.AddrFromSlice(raw)
	lower := subtract(netip.PrefixFrom(whole.Addr(), bits+1), holes)
	upper := subtract(netip.PrefixFrom(middle, bits+1), holes)
	return append(lower, upper...)
}
