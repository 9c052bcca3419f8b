package node

import (
	"errors"
	"io"
	"iter"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
)

// A host finds what it serves for a peer's address in its sockets, its containers' connections, and its
// UDP flows.
func TestServed(t *testing.T) {
	l := emptyLab(t)
	client, err := l.AddHost("client", netip.MustParsePrefix("10.1.0.1/24"), netip.MustParsePrefix("fd01::1/64"))
	require.NoError(t, err)
	shadows := map[netip.Addr]netip.Addr{ // any other local addresses will do
		netip.MustParseAddr("10.1.0.9"): netip.MustParseAddr("10.1.0.3"),
		netip.MustParseAddr("fd01::9"):  netip.MustParseAddr("fd01::3"),
	}
	host, err := l.AddHost("host", netip.MustParsePrefix("10.1.0.2/24"), netip.MustParsePrefix("10.1.0.3/24"),
		netip.MustParsePrefix("fd01::2/64"), netip.MustParsePrefix("fd01::3/64"))
	require.NoError(t, err)
	var look *lookout
	require.NoError(t, host.Do(func() error {
		look, err = openLookout(func(a netip.Addr) netip.Addr {
			if s, ok := shadows[a]; ok {
				return s
			}
			return a
		})
		return err
	}))
	defer func() { require.NoError(t, look.close()) }()
	server := listen(t, host, ":80")

	var dialled []netip.Addr
	var want []dpr.Carried
	connect := func(a netip.Addr, port uint16) *net.TCPConn {
		c, err := client.DialContext(t.Context(), "tcp", netip.AddrPortFrom(a, port).String())
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		return c.(*net.TCPConn)
	}
	carried := func(c *net.TCPConn, a netip.Addr, port uint16, s dpr.FlowState) dpr.Carried {
		return dpr.Carried{Proto: dpr.TCP, Client: netip.MustParseAddrPort(c.LocalAddr().String()), Dialled: netip.AddrPortFrom(a, port), State: s}
	}
	for a, shadow := range shadows {
		dialled = append(dialled, a)
		want = append(want, carried(connect(shadow, 80), a, 80, dpr.Established))
		accept := func() net.Conn {
			s, err := server.Accept()
			require.NoError(t, err)
			t.Cleanup(func() { s.Close() }) // also keeps the garbage collector from closing it early
			return s
		}
		accept()
		ended := connect(shadow, 80)
		s := accept()
		require.NoError(t, ended.CloseWrite())
		_, err := s.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
		want = append(want, carried(ended, a, 80, dpr.Closing))
	}
	direct := carried(connect(host.Addr4(), 80), host.Addr4(), 80, dpr.Established) // not served for a peer
	tracked := look.tracked
	look.tracked = nil // as on a host without connection tracking
	requireServed(t, look, dialled, want)
	requireLives(t, look, want)
	look.tracked = tracked

	for own, want := range map[string]dpr.Carried{"10.1.0.2": direct, "fd01::": carried(connect(host.Addr6(), 80), host.Addr6(), 80, dpr.Established)} {
		requireSoon(t, own, func() bool { got, _ := look.Served(nil, ips(own)); return slices.Contains(got, want) })
	}

	container, err := l.AddContainer(host, "container", lab.Published{Network: "tcp", Port: 81, To: 80})
	require.NoError(t, err)
	listen(t, container, ":80")
	for a, shadow := range shadows {
		want = append(want, carried(connect(shadow, 81), a, 81, dpr.Established))
	}
	connect(host.Addr4(), 81)
	game := dpr.Carried{Proto: dpr.UDP, Client: netip.MustParseAddrPort("10.1.0.1:1"), Dialled: netip.MustParseAddrPort("10.1.0.9:1000"), State: dpr.UDPFlow}
	own, there := game, game
	own.Dialled, there.Peer = netip.MustParseAddrPort("10.1.0.2:1000"), 1
	there.Client = direct.Client
	look.flows = func() iter.Seq[dpr.Carried] { return slices.Values([]dpr.Carried{own, game, there, want[0], want[2]}) }
	requireServed(t, look, dialled, append(want, game))
	requireServed(t, look, []netip.Addr{host.Addr4()}, nil)
	requireLives(t, look, want)
	for in := range lab.Injections(t) {
		require.ErrorIs(t, in.Do(func() error {
			_, err := look.Served(dialled, nil)
			return errors.Join(err, look.Lives([]dpr.Question{{Client: game.Client, Dialled: game.Dialled}}, make([]dpr.Life, 1)))
		}), in.Err(), in.Site)
	}
}

// requireLives requires that the connections are open, and that the same from another port are not.
func requireLives(t *testing.T, look *lookout, open []dpr.Carried) {
	t.Helper()
	for _, f := range open {
		lives, other := make([]dpr.Life, 2), netip.AddrPortFrom(f.Client.Addr(), 1)
		require.NoError(t, look.Lives([]dpr.Question{{Client: f.Client, Dialled: f.Dialled}, {Client: other, Dialled: f.Dialled}}, lives))
		require.Equal(t, []dpr.Life{dpr.Open, dpr.Gone}, lives)
	}
}

func TestLookoutLeavesNothingOpen(t *testing.T) {
	require.NoError(t, lab.Starve(func() (*linux, error) {
		look, err := openLookout(nil)
		return &linux{closes: []func() error{look.close}}, err
	}))
}

func listen(t *testing.T, h *lab.Host, at string) net.Listener {
	t.Helper()
	ln, err := h.Listen("tcp", at)
	require.NoError(t, err)
	t.Cleanup(func() { ln.Close() })
	return ln
}

// requireServed waits until the kernel has seen the last ACKs.
func requireServed(t *testing.T, look *lookout, dialled []netip.Addr, want []dpr.Carried) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		got, err := look.Served(dialled, nil)
		require.NoError(t, err)
		require.ElementsMatch(t, want, got)
	}, time.Minute, time.Millisecond)
}

// Only connections that were dialled at a peer's address are ended, whatever addresses that peer
// claimed.
func TestOwnConnectionsAreNotEnded(t *testing.T) {
	l := emptyLab(t)
	client, err := l.AddHost("client", netip.MustParsePrefix("10.1.0.1/24"))
	require.NoError(t, err)
	host, err := l.AddHost("host", netip.MustParsePrefix("10.1.0.2/24"), netip.MustParsePrefix("10.1.0.3/24"))
	require.NoError(t, err)
	peer, shadow, loopback := netip.MustParseAddr("10.1.0.9"), netip.MustParseAddr("10.1.0.3"), netip.MustParseAddr("127.0.0.1")
	var look *lookout
	require.NoError(t, host.Do(func() error {
		look, err = openLookout(func(a netip.Addr) netip.Addr {
			if a == peer {
				return shadow
			}
			return a
		})
		return err
	}))
	defer func() { require.NoError(t, look.close()) }()
	server := listen(t, host, ":22")
	for from, at := range map[*lab.Host]netip.Addr{client: host.Addr4(), host: loopback} {
		c, err := from.DialContext(t.Context(), "tcp", netip.AddrPortFrom(at, 22).String())
		require.NoError(t, err)
		defer c.Close()
		_, err = server.Accept()
		require.NoError(t, err)
	}
	ended, err := look.Abort([]netip.Addr{loopback, host.Addr4()})
	require.NoError(t, err)
	require.Zero(t, ended)
	c, err := client.DialContext(t.Context(), "tcp", netip.AddrPortFrom(shadow, 22).String())
	require.NoError(t, err)
	defer c.Close()
	_, err = server.Accept()
	require.NoError(t, err)
	ended, err = look.Abort([]netip.Addr{loopback, host.Addr4(), peer})
	require.NoError(t, err)
	require.Equal(t, 1, ended)
}
