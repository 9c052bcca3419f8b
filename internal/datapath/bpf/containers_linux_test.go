package bpf

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
)

// The host has no socket for a container's connection. Connection tracking knows it, even if its module was
// loaded after the start, so it is recorded and no sweep removes it.
func TestConnectionsOfContainers(t *testing.T) {
	r := newRig(t)
	r.config.editSpec, r.config.MaxFlows = nil, fewFlows // a program removes entries
	r.start()
	container, err := r.lab.AddContainer(r.host, "container", lab.PublishedPort{Network: "tcp", Port: 8000, To: 8080})
	require.NoError(t, err)
	serveEcho(t, container, ":8080")
	client, err := r.lab.AddHost("client", netip.MustParsePrefix("10.1.0.1/24"))
	require.NoError(t, err)
	c := dial(t, client, netip.AddrPortFrom(r.host.Addr4(), 8000))
	echo(t, c, 1)

	require.NoError(t, r.setServices([]dpr.Service{{Name: "app", Proto: dpr.TCP, Port: 8000, Addrs: r.host.Addrs()}}))
	require.EqualValues(t, 1, r.Sockets("app").Live.Load())
	sweepMuchLater := func() (entries int32) {
		now := r.router.ticks()
		_, sweepErr := r.sweeper.sweep(now, now, now+3600)
		require.NoError(t, sweepErr)
		return r.progs.nat.size()
	}
	require.EqualValues(t, 1, sweepMuchLater())

	require.NoError(t, c.SetLinger(0))
	require.NoError(t, c.Close())
	require.Eventually(t, func() bool { return sweepMuchLater() == 0 }, limit, 10*time.Millisecond)
}
