package command

import (
	"net/netip"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/config"
)

// Hosts with the same text for their addresses and peers form a cluster.
func TestOneFileForAllHosts(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	const shared = "addr: 10.2.0.0/24\nservices: {name: web, port: 80, addrs: eth0}\npeers: [10.2.0.1, 10.2.0.2]\npin: ''\n" + keys
	for _, h := range s.hosts {
		h.run(shared + "id: " + h.Name() + "\nsocket: " + h.socket()) // they share a name and a disk
	}
	a, b := s.hosts[0], s.hosts[1]
	a.awaitPeers(1)
	view, err := a.cluster()
	require.NoError(t, err)
	var dialled []netip.Addr
	for _, at := range view.Addresses {
		dialled = append(dialled, at.Addr)
	}
	require.Equal(t, []netip.Addr{a.Addr4(), a.Addr6(), b.Addr4(), b.Addr6()}, dialled)

	require.NoError(t, os.WriteFile(a.config, []byte("services: {name: web, port: 80}"), 0o600))
	require.ErrorContains(t, a.Do(func() error { _, err := config.Read(a.config); return err }), "addr: it is missing, and this host has no default route")
}
