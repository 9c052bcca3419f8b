package realnet

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
)

// requireCount requires that the host's count of connections rises to want, and no further.
func (h *host) requireCount(t *testing.T, want int) {
	t.Helper()
	eventually(t, "the clients count", func() bool { return h.summary(t).Conns >= want })
	require.Never(t, func() bool { return h.summary(t).Conns > want }, time.Second, 10*poll)
}

// The connections of a host and of its containers pass no datapath. A router that finds them open must not count them,
// even if the containers' bridge is younger than the router.
func TestLocalClientsDoNotCountAfterAReload(t *testing.T) {
	eachMemberDatapath(t, func(t *testing.T, datapath node.Datapath) {
		const addedPort = 443
		w, a := newLoneHost(t, false)
		both := a.Addrs()
		for _, p := range []uint16{port, addedPort} {
			a.serveAt(t, netip.AddrPortFrom(netip.IPv6Unspecified(), p))
		}
		cfg := a.configOn(datapath, "")
		cfg.Services[0].Addrs = both
		a.open(t, cfg)
		container, err := w.lab.AddContainer(a.Host, "container")
		require.NoError(t, err)
		for _, client := range []*lab.Host{a.Host, container, w.client} {
			for _, addr := range both {
				mustDial(t, client, netip.AddrPortFrom(addr, addedPort))
			}
		}
		cfg.Services[0].MorePorts = []node.PortRange{{First: addedPort}}
		require.NoError(t, a.Do(func() error { return a.node.Reconfigure(cfg) }))
		a.requireCount(t, len(both))
	})
}

// The UDP sessions of a host and of its containers do not count, even if they have begun while no router ran.
func TestLocalSessionsDoNotCountAfterARestart(t *testing.T) {
	eachMemberDatapath(t, func(t *testing.T, datapath node.Datapath) {
		w, a := newLoneHost(t, false)
		container, err := w.lab.AddContainer(a.Host, "container")
		require.NoError(t, err)
		a.serveUDP(t, port)
		var sessions []net.Conn
		talk := func() {
			for range 2 * flowstate.SessionDatagrams {
				for _, c := range sessions {
					_, err := askUDP(c, 10*time.Second)
					require.NoError(t, err)
				}
			}
		}
		begin := func(clients ...*lab.Host) {
			for _, client := range clients {
				c := client.DialForTest(t, "udp", a.at(port).String())
				sessions = append(sessions, c)
			}
			talk()
		}
		cfg := a.configOn(datapath, "")
		cfg.Services[0].Proto = dpr.UDP
		begin(a.Host, container)
		a.open(t, cfg)
		talk() // The router is still learning which sessions there are.
		w.await(t)
		begin(a.Host, container, w.client)
		a.requireCount(t, 1)

		a.stop()
		begin(a.Host, container)
		a.open(t, cfg)
		w.await(t)
		talk()
		a.requireCount(t, 1)
	})
}
