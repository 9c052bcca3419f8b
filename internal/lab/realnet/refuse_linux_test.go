package realnet

import (
	"log/slog"
	"net/netip"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// An invalid configuration gets an error that names the field and the fix, and leaves the host
// unchanged.
func TestOpenRefuses(t *testing.T) {
	if !ownProcess(t) { // another test's child would hold the closed TUN between fork and exec
		return
	}
	_, a := newLoneHost(t, false)
	foreign := netip.MustParseAddr("192.0.2.1")
	svc := func(change func(*node.Service)) func(*node.Config) {
		return func(c *node.Config) { change(&c.Services[0]) }
	}
	a.ListenPacketForTest(t, "udp", "10.1.0.1:7000")
	before, pinned := dump(t, a.Host), a.role("")
	pinned.Pin = lab.PinDir(t)
	for _, c := range []struct {
		name   string
		change func(*node.Config)
		words  []string
	}{
		{"no address", func(c *node.Config) { c.Addr = netip.Addr{} }, []string{"Addr", "give"}},
		{"loopback", func(c *node.Config) { c.Addr = netip.MustParseAddr("127.0.0.1") }, []string{"Addr", "127.0.0.1", "give"}},
		{"link-local", func(c *node.Config) { c.Addr = netip.MustParseAddr("fe80::1%eth0") }, []string{"Addr", "fe80::1", "give"}},
		{"foreign address", func(c *node.Config) { c.Addr, c.Services[0].Addrs = foreign, nil }, []string{"Addr", "192.0.2.1", "give"}},
		{"long ID", func(c *node.Config) { c.ID = strings.Repeat("x", 65) }, []string{"ID", "1 to 64"}},
		{"service without a name", svc(func(s *node.Service) { s.Name = "" }), []string{"Services[0]", "Name", "give"}},
		{"service without a port", svc(func(s *node.Service) { s.Port = 0 }), []string{"Services[0].Port", "give"}},
		{"range that ends early", svc(func(s *node.Service) { s.SetPorts(node.PortRange{First: 80, Last: 79}) }), []string{"Services[0].MorePorts[0]", "81 to 79"}},
		{"protocol", svc(func(s *node.Service) { s.Proto = 1 }), []string{"Services[0].Proto", "TCP", "UDP"}},
		{"foreign address of a service", svc(func(s *node.Service) { s.Addrs = []netip.Addr{foreign} }), []string{"192.0.2.1", "set interfaces"}},
		{"group as address of a service", svc(func(s *node.Service) { s.Addrs = []netip.Addr{netip.MustParseAddr("224.0.0.1")} }),
			[]string{"Services[0].Addrs[0]", "224.0.0.1", "unicast"}},
		{"weight of a service", svc(func(s *node.Service) { s.Weight = new(1 << 16) }), []string{"Services[0].Weight 65536", "65535"}},
		{"two services of one name", func(c *node.Config) {
			c.Services = append(c.Services, node.Service{Name: service, Port: 81})
		}, []string{"web", "twice"}},
		{"two services on one port", func(c *node.Config) {
			c.Services = append(c.Services, node.Service{Name: "more", Port: 70, MorePorts: []node.PortRange{{First: 71, Last: 90}}})
		}, []string{"web", "Services[1].Port 80", "give"}},
		{"service on the tunnel's port", func(c *node.Config) {
			c.Services[0] = node.Service{Name: "dns", Proto: dpr.UDP, Port: 6000, MorePorts: []node.PortRange{{First: 6001, Last: 6100}}}
		}, []string{"Services[0].Port", "tunnel_port", "6080"}},
		{"one port for two", func(c *node.Config) { c.TunnelPort, c.ReportPort = 7, 7 }, []string{"TunnelPort", "report_port", "give"}},
		{"tunnel port taken", func(c *node.Config) { c.TunnelPort = 7000 }, []string{"TunnelPort 7000", "10.1.0.1", "another process", "choose"}},
		{"report port taken", func(c *node.Config) { c.ReportPort = 7000 }, []string{"ReportPort 7000", "another process", "choose"}},
		{"report to nowhere", func(c *node.Config) { c.Peers = []string{""} }, []string{"Peers[0]", "give"}},
		{"report to a group", func(c *node.Config) { c.Peers = []string{"239.1.2.3"} }, []string{"Peers[0]", "multicast", "give"}},
		{"short key", func(c *node.Config) { c.Keys[0] = "short" }, []string{"Keys[0]", "5 bytes", "16"}},
		{"period", func(c *node.Config) { c.Period = time.Millisecond }, []string{"Period 1ms", "50ms"}},
		{"weight", func(c *node.Config) { c.Weight = new(1 << 16) }, []string{"Weight 65536", "65535"}},
		{"flows", func(c *node.Config) { c.MaxFlows = -1 }, []string{"MaxFlows", "1 to "}},
		{"timeouts", func(c *node.Config) { c.Timeouts.UDP = -1 }, []string{"Timeouts.UDP", "between"}},
		{"interface", func(c *node.Config) { c.Interface = "nosuch" }, []string{"Interface", "nosuch", "give"}},
		{"alias prefix", func(c *node.Config) { c.AliasPrefixes = []netip.Prefix{{}} }, []string{"AliasPrefixes[0]", "give"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			cfg := pinned.config()
			cfg.Logger = slog.New(slog.DiscardHandler)
			cfg.RequireRouter = true
			c.change(&cfg)
			err := a.failToStart(cfg)
			require.Error(t, err)
			t.Log(err)
			for _, word := range c.words {
				require.Contains(t, err.Error(), word)
			}
			lab.RequireSame(t, before, dump(t, a.Host))
			require.NoDirExists(t, pinned.Pin)
		})
	}
}

// If a capability is missing, Open names it. It needs no more than those.
func TestOpenWithoutCapabilities(t *testing.T) {
	t.Parallel()
	_, a := newLoneHost(t, false)
	a.serve(t, port)
	before := dump(t, a.Host)
	// An ordinary user may not write settings, nor, on some systems, open /dev/net/tun.
	const files = unix.CAP_DAC_OVERRIDE
	for _, c := range []struct {
		name    string
		caps    []uintptr
		failure string // empty if the node starts
	}{
		{"none", nil, "lacks CAP_NET_ADMIN, CAP_NET_RAW, CAP_BPF, CAP_PERFMON: "},
		{"no CAP_NET_RAW", []uintptr{files, unix.CAP_NET_ADMIN, unix.CAP_BPF, unix.CAP_PERFMON}, "CAP_NET_RAW"},
		{"enough", []uintptr{files, unix.CAP_NET_ADMIN, unix.CAP_NET_RAW, unix.CAP_BPF, unix.CAP_PERFMON}, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			const nobody = 65534
			r := a.role("")
			child := launch.SpawnForTest(t, a.Host, &r, func(cmd *exec.Cmd) {
				cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}, AmbientCaps: c.caps}
			})
			if err := child.AwaitReady(); c.failure != "" {
				require.ErrorContains(t, err, c.failure)
			} else {
				require.NoError(t, err)
				require.NoError(t, child.Stop(unix.SIGTERM, limit))
			}
			lab.RequireSame(t, before, dump(t, a.Host))
		})
	}
}
