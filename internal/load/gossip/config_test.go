package gossip

import (
	"net"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestConfigErrors(t *testing.T) {
	good := func() Config {
		table := reports.NewTable(reports.TableConfig{})
		require.NoError(t, table.SetSelf(reports.Self{ID: "h1"}))
		s := newNetwork().listen(addrOf(1))
		return Config{Table: table, Conn: s, Listener: s, Keys: keyring(t, 1)}
	}
	_, err := New(good())
	require.NoError(t, err)
	for _, seed := range []string{"10.0.0.2", "10.0.0.2:1", "10.0.0.2:65535", "[2001:db8::1]:6083", "www.example.org:6083", "www.example.org:domain"} {
		cfg := good()
		cfg.Seeds = []string{seed}
		_, err := New(cfg)
		require.NoError(t, err, seed)
	}
	seed := func(s string) func(c *Config) { return func(c *Config) { c.Seeds = []string{"10.0.0.2:6083", s} } }
	at := func(s string) func(c *Config) { return func(c *Config) { c.Advertise = netip.MustParseAddrPort(s) } }
	for want, change := range map[string]func(c *Config){
		"call its SetSelf first":                func(c *Config) { c.Table = reports.NewTable(reports.TableConfig{}) },
		"Config.MaxDatagram 1299: want 1300":    func(c *Config) { c.MaxDatagram = 1299 },
		"Config.MaxDatagram 65001":              func(c *Config) { c.MaxDatagram = 65001 },
		`Config.Seeds: ":6083"`:                 seed(":6083"),
		`Config.Seeds: "10.0.0.2:0"`:            seed("10.0.0.2:0"),
		"port 65536: give one from 1 to 65535":  seed("10.0.0.2:65536"),
		`Config.Seeds: "10.0.0.2:-1"`:           seed("10.0.0.2:-1"),
		`Config.Seeds: "0.0.0.0:6083"`:          seed("0.0.0.0:6083"),
		`Config.Seeds: "[::]:6083"`:             seed("[::]:6083"),
		`Config.Seeds: "224.0.0.1:6083"`:        seed("224.0.0.1:6083"),
		`Config.Seeds: "[fe80::1%eth0]:6083"`:   seed("[fe80::1%eth0]:6083"),
		`Config.Seeds: " 10.0.0.2:6083"`:        seed(" 10.0.0.2:6083"),
		"Config.Advertise 0.0.0.0:6083":         at("0.0.0.0:6083"),
		"Config.Advertise 10.0.0.2:0":           at("10.0.0.2:0"),
		"Config.Advertise invalid":              func(c *Config) { c.Listener = listensAt{addr: &net.TCPAddr{Port: 1}} },
		"Config.Advertise 224.0.0.1:6083":       at("224.0.0.1:6083"),
		"Config.Advertise 255.255.255.255:6083": at("255.255.255.255:6083"),
		"Config.Advertise [fe80::1%eth0]:6083":  at("[fe80::1%eth0]:6083"),
	} {
		cfg := good()
		change(&cfg)
		_, err := New(cfg)
		require.ErrorContains(t, err, want)
		require.True(t, strings.HasPrefix(err.Error(), "gossip: "))
	}
}

// However rarely a host gossips, and whatever it waits for when it is stopped, it has
// stopped a few seconds later.
func TestStopsSoon(t *testing.T) {
	for name, change := range map[string]func(c *Config){
		"as usual":         func(*Config) {},
		"little bandwidth": func(c *Config) { c.MaxRate = 100 },
		"rare gossip":      func(c *Config) { c.Interval = time.Hour },
		"a silent seed":    func(c *Config) { c.Seeds = []string{addrOf(9).String()} },
	} {
		bubble.Run(t, name, func(t *testing.T) {
			hosts := startHosts(t, newNetwork(), 2, hostConfig{change: change})
			synctest.Sleep(20*time.Second + 123*time.Millisecond)
			began := time.Now()
			hosts[1].stop()
			require.LessOrEqual(t, time.Since(began), 5*time.Second)
		})
	}
}

// A host of another cluster has this cluster's first host as its seed. That is its fault alone.
func TestClustersDoNotMix(t *testing.T) {
	for name, other := range map[string]hostConfig{
		"another name":   {cluster: "green"},
		"no name":        {},
		"another key":    {cluster: "blue", keys: keyring(t, 2)},
		"a copy of ours": {cluster: "green", id: "h2"},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			n := newNetwork()
			a := startHosts(t, n, 2, hostConfig{cluster: "blue"})[0]
			c := startHost(t, n, 3, other)
			synctest.Sleep(skip.Size(70*time.Second, 3*time.Minute)) // longer than a log line is suppressed
			require.Equal(t, allUp(1, 2), a.states())
			require.NotContains(t, c.states(), " ", "nobody but itself")
			require.Positive(t, a.g.Stats().Foreign)
			require.Zero(t, a.g.Stats().UnknownKey+a.g.Stats().Conflicts)
			require.Regexp(t, `^.*INFO.*host-foreign from=10.0.0.3 .*\n$`, a.log.String())
			require.Positive(t, c.g.Stats().UnknownKey)
			require.Zero(t, c.g.Stats().Foreign)
			require.Regexp(t, `^.*WARN.*name and key.*from=10.0.0.1\n$`, c.log.String())
		})
	}
}

// listensAt is a listener that has only an address.
type listensAt struct {
	net.Listener
	addr net.Addr
}

func (l listensAt) Addr() net.Addr { return l.addr }
