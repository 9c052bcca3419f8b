package steer

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
)

// Linux answers ARP for an address by each card on its network, so a client's datagrams may come by either. Those that
// come by any other card are left to the kernel.
func TestOnlyACardOnTheSameNetworkIsAsTrusted(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		own   []string // on eth1; the first is the service's
		other string   // on eth0, by which the client comes
		want  receiver
	}{
		"the same network":       {[]string{"10.3.0.10/24"}, "10.3.0.11/24", engine},
		"the address is a /32":   {[]string{"10.3.0.10/32", "10.3.0.9/24"}, "10.3.0.11/24", engine},
		"a wider network":        {[]string{"10.3.0.10/24"}, "10.0.0.5/8", stack},
		"a narrower network":     {[]string{"10.3.0.10/16"}, "10.3.0.11/24", stack},
		"another that is shared": {[]string{"10.3.0.10/24", "10.4.0.10/24"}, "10.4.0.11/24", stack},
		"IPv6, the same network": {[]string{"fd06::10/64"}, "fd06::11/64", engine},
		"IPv6, another network":  {[]string{"fd06::10/64"}, "fd07::11/64", stack},
	} {
		t.Run(name, func(t *testing.T) {
			r := newHosts(t)
			for card, list := range map[string][]string{"eth1": tt.own, "eth0": {tt.other}} {
				link := r.server.Link(t, card)
				for _, prefix := range list {
					a, err := netlink.ParseAddr(prefix)
					require.NoError(t, err)
					a.Flags = unix.IFA_F_NODAD
					require.NoError(t, r.server.Netlink().AddrAdd(link, a))
				}
			}
			dns := at(netip.MustParsePrefix(tt.own[0]).Addr(), 53)
			client := at(v4.client, 30000)
			if dns.Addr().Is6() {
				client = at(v6.client, 30000)
			}
			state := defaultState()
			state.Services = append(state.Services, dpr.Service{Proto: dpr.UDP, Port: dns.Port(), Addrs: []netip.Addr{dns.Addr()}})
			r.open(t, Config{})
			require.NoError(t, r.Apply(state))
			r.setHeartbeats(t, setFresh, setAlive)
			require.True(t, r.Add(Tuple{dpr.UDP, client, dns}, 1))
			r.expect(t, tt.want, r.client, r.udp(client, dns, 0))
		})
	}
}
