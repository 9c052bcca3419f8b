package gossip

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/reports"
)

func TestVia(t *testing.T) {
	conn, listener, err := Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	require.NoError(t, err)
	host := reports.TransportConfig{Table: reports.NewTable(reports.TableConfig{}), Addr: netip.MustParseAddrPort(listener.Addr().String())}
	require.NoError(t, host.Table.SetSelf(reports.Self{ID: "a"}))
	_, err = Via()(host)
	require.ErrorContains(t, err, "listen for streams on "+host.Addr.String())
	require.NoError(t, conn.Close())
	require.NoError(t, listener.Close())

	_, err = Via()(host)
	require.ErrorContains(t, err, "every cluster needs a key")
	host.Keys = keyring(t, 1)
	_, err = Via("two words")(host)
	require.ErrorContains(t, err, "Seeds")

	transport, err := Via("192.0.2.1", "2001:db8::1", "example.org", "192.0.2.2:7")(host)
	require.NoError(t, err, "the failure left no socket open")
	cfg := transport.(*Gossip).cfg
	defer cfg.Conn.Close()
	defer cfg.Listener.Close()
	port := host.Addr.String()[len("127.0.0.1"):]
	require.Equal(t, []string{"192.0.2.1" + port, "[2001:db8::1]" + port, "example.org" + port, "192.0.2.2:7"}, cfg.Seeds)
	require.Equal(t, host.Addr, cfg.Advertise)
}
