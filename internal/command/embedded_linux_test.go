package command

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// embed starts a node in a host, as a program with no thought of inspection would.
func (h *siteHost) embed(datapath node.Datapath) (n *node.Node) {
	h.t.Helper()
	require.NoError(h.t, h.Do(func() (err error) {
		n, err = node.Start(node.Config{
			ID: h.Name(), Addr: h.Addr4(), Keys: []string{"00112233445566778899aabbccddeeff"}, Period: 250 * time.Millisecond, Datapath: datapath, NoPin: true,
			Services: []node.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{h.Addr4(), h.Addr6()}}}, Logger: slog.New(slog.DiscardHandler),
		})
		return err
	}))
	h.t.Cleanup(func() { require.NoError(h.t, n.Close()) })
	return n
}

// awaitOutput repeats a command in the host until its output matches, whether it fails or not.
func (h *siteHost) awaitOutput(args, pattern string) {
	h.t.Helper()
	require.EventuallyWithT(h.t, func(c *assert.CollectT) {
		out, _ := h.call(args)
		require.Regexp(c, pattern, out)
	}, limit, 200*time.Millisecond, "carom %s on %s", args, h.Name())
}

// The subcommands find an embedded router without any flag, and its peer shows and drains it.
func TestEmbeddedRouter(t *testing.T) {
	for _, datapath := range []node.Datapath{node.BPF, node.Userspace} {
		t.Run(string(datapath), func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			a, b := s.hosts[0], s.hosts[1]
			b.awaitOutput("status", "no router listens")
			a.run(a.settings("") + keys)
			require.NoError(t, b.embed(datapath).WaitReady(t.Context()))
			a.awaitPeers(1)

			require.Contains(t, a.command("drain b"), "b is draining")
			flags := map[*siteHost]string{a: " --socket " + a.socket(), b: ""}
			for _, addr := range []netip.Addr{b.Addr4(), b.Addr6()} {
				s.awaitServedBy(httpClient(s.client), addr, "a")
				conn, err := s.client.DialContext(t.Context(), "tcp", netip.AddrPortFrom(addr, 80).String())
				require.NoError(t, err)
				defer conn.Close()
				for h, flag := range flags {
					h.awaitOutput("explain "+conn.LocalAddr().String()+flag, `dialled b at .* is served by a .*: b may get no new connections`)
				}
			}
			for h, flag := range flags {
				h.awaitOutput("status"+flag, `(?m)^b +draining +v0.1.0 +`+string(datapath)+` +\w+ +web +0 +[1-9]\d* +\d+ +[1-9]\d* +0 `)
				h.awaitOutput("doctor"+flag, `(?s)ok +control channel +2\n.*ok +health +2\n.*ok +paths +2\n`)
			}
			require.Contains(t, b.mustCall("undrain"), "b takes connections again")
			s.awaitServedBy(httpClient(s.client), b.Addr4(), "b")
			require.Contains(t, b.mustCall("drain"), "b is draining")
			s.awaitServedBy(httpClient(s.client), b.Addr4(), "a")
			require.Regexp(t, `admin.Handler:\n#key=\w+\n$`, b.mustCall("page"))
		})
	}
}

// The subcommands say why a program has no router. Once another program has one, they reach that.
func TestProgramWithoutRouter(t *testing.T) {
	t.Parallel()
	h := newSiteOf(t, "a").hosts[0]
	var alone *node.Node
	require.NoError(t, h.Do(func() (err error) {
		alone, err = node.Start(node.Config{
			ID: "lone", Addr: netip.MustParseAddr("127.0.0.1"), Keys: []string{"00112233445566778899aabbccddeeff"},
			Services: []node.Service{{Name: "web", Port: 8080}}, Logger: logtest.New(t, "lone").Logger(),
		})
		return err
	}))
	defer alone.Close()
	const why = "lone: this program has no router, .*loopback"
	h.awaitOutput("status", why)
	h.awaitOutput("drain", why)
	h.awaitOutput("doctor", "bad +router +1\n +- "+why)
	h.awaitOutput("events", "lone +warn +connections are not shared")

	first := h.embed(node.Userspace)
	h.awaitOutput("status", `(?m)^a +\w+ +v0.1.0 +userspace`)
	second := h.embed(node.BPF)
	require.ErrorIs(t, second.Status().Alone, node.ErrRouterRunning)
	require.NoError(t, first.Close())
	h.awaitOutput("status", `(?m)^a +\w+ +v0.1.0 +bpf`)
}
