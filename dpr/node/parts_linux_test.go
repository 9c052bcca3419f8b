package node

import (
	"cmp"
	"errors"
	"io"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

func TestWhichServicesAreMetered(t *testing.T) {
	web := dpr.Service{Name: "web", Proto: dpr.TCP, Port: 80, PortEnd: 81}
	for count, list := range map[int][]dpr.Service{
		1: {{Port: 90}, {Name: "x", Proto: dpr.UDP}, {Name: "web", Port: 90, Removed: true}, {Name: "x", Port: 80, Removed: true}, {Name: "x", Port: 81, Removed: true}},
		2: {{Name: "x", Port: 80}, {Name: "x", Port: 79, Removed: true}, {Name: "x", Port: 82, Removed: true}},
	} {
		for _, s := range list {
			s.Proto = cmp.Or(s.Proto, dpr.TCP)
			require.Len(t, metered([]dpr.Service{web, s}), count, s)
		}
	}
}

func TestNewAddressesMustBeCaptured(t *testing.T) {
	l := new(linux)
	check := func(addr string, removed bool) error {
		return l.checkInterfaces([]dpr.Service{{Addrs: ips(addr), Removed: removed}})
	}
	require.ErrorContains(t, check("127.0.0.1", false), "nothing is captured")
	require.ErrorContains(t, check("198.18.9.9", false), "198.18.9.9")
	l.cfg.Services = []Service{{Addrs: ips("198.18.9.9", "127.0.0.1")}}
	require.NoError(t, errors.Join(check("127.0.0.1", false), check("198.18.9.9", true), check("2001:db8::", false)))
	l.cfg.Interfaces = []string{"eth0"}
	require.NoError(t, check("198.18.9.9", false))
}

func TestConfigIsCheckedBeforeTheKernel(t *testing.T) {
	cfg := smallConfig()
	require.NoError(t, Leave(cfg), "without Pin nobody has to be told")
	require.ErrorContains(t, Guard(cfg, 0), "without Pin")
	require.ErrorContains(t, Leave(Config{}), "Addr is missing")
	cfg.Report = nil
	for want, cfg := range map[string]Config{"Addr is missing": {}, "Report is empty": cfg} {
		_, err := Open(cfg)
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, Guard(cfg, 0), want)
	}
	require.Equal(t, io.EOF, withMissingCapabilities(io.EOF))
	require.Empty(t, remedy(io.EOF))
	require.Contains(t, interfacePrefixes(), netip.MustParsePrefix("127.0.0.1/8"))
}
