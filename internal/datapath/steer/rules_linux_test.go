package steer

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

func TestOnlyACardOnTheSameNetworkIsAsTrusted(t *testing.T) {
	a := netip.MustParseAddr("10.1.0.10")
	for name, tt := range map[string]struct {
		own       []string // on eth0
		other     string   // on eth1
		isTrusted bool
	}{
		"the same network":       {[]string{"10.1.0.10/24"}, "10.1.0.11/24", true},
		"the address is a /32":   {[]string{"10.1.0.10/32", "10.1.0.9/24"}, "10.1.0.11/24", true},
		"a wider network":        {[]string{"10.1.0.10/24"}, "10.0.0.5/8", false},
		"a narrower network":     {[]string{"10.1.0.10/16"}, "10.1.0.11/24", false},
		"another that is shared": {[]string{"10.1.0.10/24", "10.2.0.10/24"}, "10.2.0.11/24", false},
	} {
		t.Run(name, func(t *testing.T) {
			r := ruleset{
				State:      State{Interfaces: []string{"eth0", "eth1"}, Services: []dpr.Service{{Proto: dpr.UDP, Port: 53, Addrs: []netip.Addr{a}}}},
				interfaces: map[netip.Addr]string{a: "eth0"},
				networks:   map[string][]netip.Prefix{"eth1": {netip.MustParsePrefix(tt.other)}},
			}
			for _, p := range tt.own {
				r.networks["eth0"] = append(r.networks["eth0"], netip.MustParsePrefix(p))
			}
			written := new(transaction).table(ipv4, "test")
			r.writeOtherInterfaces(written)
			require.Equal(t, tt.isTrusted, written.rules == 0, "a rule leaves eth1's datagrams to the kernel")
		})
	}
}
