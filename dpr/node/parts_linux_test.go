package node

import (
	"cmp"
	"io"
	"log/slog"
	"net/netip"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/lab"
)

func TestConfigIsCheckedBeforeTheKernel(t *testing.T) {
	cfg := smallConfig()
	require.ErrorContains(t, Remove(t.Context(), Config{}), "Keys is empty")
	cfg.Peers = []string{"239.1.2.3"}
	for want, cfg := range map[string]Config{"Keys is empty": {}, "Peers[0]": cfg} {
		_, err := openRouter(cfg)
		require.ErrorContains(t, err, want)
	}
	require.Empty(t, portInUseAdvice(io.EOF))
}

func TestPartsOfALinuxHost(t *testing.T) {
	h := addBareHost(t, lab.NewForTest(t), "a", "192.0.2.1/24")
	cfg := smallConfig()
	cfg.Pin, cfg.NoPin, cfg.MaxFlows, cfg.Logger = t.TempDir(), false, 1024, slog.New(slog.DiscardHandler)
	cfg.Datapath = BPF
	cfg, err := cfg.withDefaults()
	require.NoError(t, err)
	l, second := &opener{cfg: cfg}, &opener{cfg: cfg}
	require.NoError(t, h.Do(func() error { return cmp.Or(l.prepare(cfg), l.attach()) }))
	defer l.host.close()
	require.False(t, l.host.pinned, "the folder is in no BPF file system")
	for _, step := range []func() error{second.openTunnel, second.openChannel, second.openReports} {
		require.ErrorIs(t, h.Do(step), syscall.EADDRINUSE)
	}
	c, err := l.host.Dial(t.Context(), netip.AddrPortFrom(cfg.Addr, cfg.TunnelPort))
	require.NoError(t, err)
	require.NoError(t, c.Close())
	_, err = l.host.Dial(t.Context(), netip.AddrPortFrom(cfg.Addr, 1))
	require.ErrorIs(t, err, syscall.ECONNREFUSED)
	for _, proto := range []dpr.Proto{dpr.TCP, dpr.UDP} {
		listens, err := l.network.HasListener(proto, cfg.Addr, cfg.ReportPort)
		require.NoError(t, err)
		require.Equal(t, proto == dpr.UDP, listens)
	}
	far := ips("203.0.113.1", "2001:db8::")
	require.False(t, l.network.IsAddrInUse(t.Context(), far[0]))
	require.NoError(t, l.host.close())
	require.Error(t, l.host.Datapath.SocketStates(make([]dpr.FlowKey, 1), make([]flowstate.SocketState, 1)))
	_, err = l.host.Datapath.ServedFlows(nil, nil)
	require.Error(t, err)
	_, err = l.network.HasListener(dpr.TCP, cfg.Addr, 1)
	require.Error(t, err)
	require.Error(t, l.network.Announce(ips("192.0.2.1")))
}
