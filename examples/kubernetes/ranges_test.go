//go:build linux

package main

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	corev1 "k8s.io/api/core/v1"
)

func TestStrangersAreThoseThatKubeProxyDrops(t *testing.T) {
	for _, c := range []struct{ ranges, admitted, strangers string }{
		{"", "192.0.2.1 2001:db8::1", ""},
		{"0.0.0.0/0,::/0", "192.0.2.1 2001:db8::1", ""},
		{"192.0.2.9/24", "192.0.2.0 192.0.2.255 2001:db8::1", "192.0.1.255 192.0.3.0 1.0.0.1 223.0.0.1"},
		{"10.0.0.0/8, 10.1.0.0/16,192.0.2.1/32", "10.1.0.1 10.2.0.1 192.0.2.1", "11.0.0.1 192.0.2.0 192.0.2.2"},
		{"2001:db8::1/128", "2001:db8::1 192.0.2.1", "2001:db8:: 2001:db8::2 fd00::1"},
		{"010.0.0.0/8,192.0.2.0/24", "10.0.0.1 192.0.2.1", ""},
	} {
		ranges := strings.FieldsFunc(c.ranges, func(r rune) bool { return r == ',' })
		strangers := listStrangers(&corev1.Service{Spec: corev1.ServiceSpec{LoadBalancerSourceRanges: ranges}})
		for want, clients := range map[bool]string{false: c.admitted, true: c.strangers} {
			for client := range strings.FieldsSeq(clients) {
				has := func(p netip.Prefix) bool { return p.Contains(netip.MustParseAddr(client)) }
				assert.Equal(t, want, slices.ContainsFunc(strangers, has), "%s with the ranges %q", client, c.ranges)
			}
		}
	}
}
