package steer

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
)

// An address that has left this host may be at a machine whose gateway this host is.
func TestHoldOfAnAddressSparesForwardedPackets(t *testing.T) {
	t.Parallel()
	r := newHosts(t)
	away := netip.MustParseAddr("10.2.0.200")
	guest, err := r.lab.AddHostWithPorts("guest", lab.Port{Segment: sidePort.Segment, Addrs: prefixes(away)})
	require.NoError(t, err)
	require.NoError(t, guest.AddRoute(netip.PrefixFrom(away, 0).Masked(), v4.side))
	require.NoError(t, r.server.SetSysctl("net.ipv4.ip_forward", "1"))
	arrives := func(from *lab.Host) {
		reply := r.tcp(at(away, 80), at(v4.client, 30000), ack)
		require.NoError(t, from.Send(reply))
		require.Eventually(t, func() bool { return r.received(r.client, reply) }, timeout, tick)
	}
	arrives(r.server)

	require.NoError(t, r.server.Do(func() error {
		return HoldReplies(nil, []netip.Addr{away}, []dpr.Service{{Proto: dpr.TCP, Port: 80}})
	}))
	require.ErrorIs(t, r.server.Send(r.tcp(at(away, 80), at(v4.client, 30000), ack)), unix.EPERM, "the host's own reply is dropped")
	arrives(guest)
}
