package node_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
)

func TestNATBackendErrors(t *testing.T) {
	at := func(list ...string) map[string][]netip.AddrPort {
		m := map[string][]netip.AddrPort{"web": {}}
		for _, s := range list {
			m["web"] = append(m["web"], netip.MustParseAddrPort(s))
		}
		return m
	}
	for want, list := range map[string][]node.NATBackend{
		`NATBackends[0].ID "": give 1 to`:        {{Services: at("192.0.2.3:8080")}},
		`NATBackends[0].ID is this host's own`:   {{ID: "a", Services: at("192.0.2.3:8080")}},
		`NATBackends[1].ID is used twice`:        {{ID: "c", Services: at("192.0.2.3:8080")}, {ID: "c", Services: at("192.0.2.4:8080")}},
		"Weight 65536: give 0 to 65535":          {{ID: "c", Weight: new(65536), Services: at("192.0.2.3:8080")}},
		"Services is empty":                      {{ID: "c"}},
		`"other": is not among the services`:     {{ID: "c", Services: map[string][]netip.AddrPort{"other": {netip.MustParseAddrPort("192.0.2.3:8080")}}}},
		`Services "web": has no endpoint`:        {{ID: "c", Services: at()}},
		"192.0.2.3:0: give the unicast address":  {{ID: "c", Services: at("192.0.2.3:0")}},
		"127.0.0.1:80: give the unicast address": {{ID: "c", Services: at("127.0.0.1:80")}},
		"192.0.2.1:8080 is this host's own":      {{ID: "c", Services: at("192.0.2.1:8080")}},
		"no address of its family":               {{ID: "c", Services: at("[2001:db8::3]:8080")}},
		`NATBackends[1].Services "web": 192.0.2.3:8080 is an endpoint of "c", too`: {
			{ID: "c", Services: at("192.0.2.3:8080")}, {ID: "d", Services: at("192.0.2.3:8080")},
		},
		"another endpoint has the same address family": {{ID: "c", Services: at("192.0.2.3:8080", "192.0.2.3:8081")}},
	} {
		cfg := node.Config{
			ID: "a", Addr: netip.MustParseAddr("192.0.2.1"), Services: []node.Service{{Name: "web", Port: 80}},
			Peers: []netip.AddrPort{netip.MustParseAddrPort("192.0.2.2:6082")}, NATBackends: list,
		}
		require.ErrorContains(t, cfg.Validate(), want)
	}
	cfg := node.Config{
		ID: "a", Addr: netip.MustParseAddr("192.0.2.1"), Services: []node.Service{{Name: "web", Port: 60000, PortEnd: 62000}},
		Peers: []netip.AddrPort{netip.MustParseAddrPort("192.0.2.2:6082")}, NATBackends: []node.NATBackend{{ID: "c", Services: at("192.0.2.3:8080")}},
	}
	require.ErrorContains(t, cfg.Validate(), `NAT 61000-65535, the source ports of connections to servers, overlap with service "web": give another range`)
	cfg.NAT.First = 62001
	require.NoError(t, cfg.Validate())
	cfg.NAT.Last = 62000
	require.ErrorContains(t, cfg.Validate(), "NAT.First 62001 is greater than Last 62000")
}
