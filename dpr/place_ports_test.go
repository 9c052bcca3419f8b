package dpr_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
)

// movingH2sPorts is an edit for setCandidates, after which h2 has none of the fixture's ports.
func movingH2sPorts(c *control.Constraints) {
	c.PeerPorts = map[string][][2]uint16{"h2": {{8000, 8010}}, "h3": {{53, 80}}}
}

func TestClientWhoseHostLacksThePortHasOneSubstituteAndStaysBound(t *testing.T) {
	client6 := netip.MustParseAddrPort("[2001:db8:7::1]:1000")
	for name, ends := range map[string][2]netip.AddrPort{
		"TCP":  {client, vip},
		"UDP":  {client, netip.AddrPortFrom(vip.Addr(), 53)},
		"IPv6": {client6, vip6},
	} {
		t.Run(name, func(t *testing.T) {
			v := &persistentClient{newFixture(t, small), ends[0], ends[1]}
			v.setStates(nil, movingH2sPorts)
			v.bindTo("h2")
			substitute := v.hashedHost(map[string]string{"h2": "lacks the port"})
			for _, choice := range []string{"self", "h2", "h3"} {
				v.choose(choice)
				require.Equal(t, substitute, v.dial())
				v.complete(substitute, false)
			}
			if v.proto() == dpr.TCP && substitute == "h3" {
				v.dial()
				require.Equal(t, "self", v.refuseAt("h3"))
				v.complete("self", false)
			}

			v.setStates(nil)
			require.Equal(t, "h2", v.dial())
		})
	}
}

func TestNewClientAvoidsAHostThatLacksThePort(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, vip}
	v.choose("h2")
	require.Equal(t, "h2", v.dial())
	var c control.Constraints
	movingH2sPorts(&c)
	require.NoError(t, v.SetConstraints("web", c))
	require.Contains(t, []string{"self", "h3"}, v.dial())
}
