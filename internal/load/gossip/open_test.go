package gossip

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

func TestOpen(t *testing.T) {
	var host reports.TransportConfig
	open := func(peers ...string) (reports.Transport, error) {
		host.Peers = peers
		return Open(host, Config{})
	}
	conn, listener, err := rrdns.Listen(netip.MustParseAddrPort("127.0.0.1:0")) // finds a port that is free for UDP and TCP
	require.NoError(t, err)
	host = reports.TransportConfig{Table: reports.NewTable(reports.TableConfig{}), Addr: netip.MustParseAddrPort(listener.Addr().String())}
	require.NoError(t, host.Table.SetSelf(reports.Self{ID: "a"}))
	_, err = open()
	require.ErrorContains(t, err, "listen for streams on "+host.Addr.String())
	require.NoError(t, listener.Close())
	_, err = open()
	require.ErrorContains(t, err, "listen for reports on "+host.Addr.String())
	require.NoError(t, conn.Close())

	host.Keys = keyring(t, 1)
	_, err = open("two words")
	require.ErrorContains(t, err, "Seeds")

	transport, err := open("192.0.2.1", "2001:db8::1", "example.org", "192.0.2.2:7")
	require.NoError(t, err, "the failure left no socket open")
	cfg := transport.(*Gossip).cfg
	defer cfg.Conn.Close()
	defer cfg.Listener.Close()
	port := host.Addr.String()[len("127.0.0.1"):]
	require.Equal(t, []string{"192.0.2.1" + port, "[2001:db8::1]" + port, "example.org" + port, "192.0.2.2:7"}, *transport.(*Gossip).seeds.Load())
	require.Equal(t, host.Addr, cfg.Advertise)
}
