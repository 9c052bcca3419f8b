package endtoend

import (
	"fmt"
	"log/slog"
	"net/netip"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// embed starts a node in a host, as a program with no thought of inspection would.
func (h *host) embed(datapath node.Datapath) (n *node.Node) {
	h.t.Helper()
	n = lab.CallOn(h.t, h, func() (*node.Node, error) {
		return node.Start(node.Config{
			ID: h.Name(), Addr: h.Addr4(), Keys: []string{"00112233445566778899aabbccddeeff"}, Period: 250 * time.Millisecond, Datapath: datapath, NoPin: true,
			Services: []node.Service{{Name: "web", Port: 80, Addrs: h.Addrs()}}, Logger: slog.New(slog.DiscardHandler),
		})
	})
	h.t.Cleanup(func() { require.NoError(h.t, n.Close()) })
	return n
}

// awaitOutput repeats a command in the host until its output matches, whether it fails or not.
func (h *host) awaitOutput(command, pattern string) {
	h.t.Helper()
	words := strings.Fields(command)
	await(h.t, fmt.Sprintf("carom %s on %s matches %s", command, h.Name(), pattern), func() (string, bool) {
		out, _ := h.carom(words[0], words[1:]...)
		return out, regexp.MustCompile(pattern).MatchString(out)
	})
}

// requireNoLeak requires that all goroutines that start from now on end with the test. The test must not be a parallel one.
func requireNoLeak(t *testing.T) {
	before := goleak.IgnoreCurrent()
	t.Cleanup(func() { goleak.VerifyNone(t, before) })
}

// The subcommands find an embedded router without any flag, and its peer shows and drains it.
func TestEmbeddedRouter(t *testing.T) {
	requireNoLeak(t)
	for _, datapath := range []node.Datapath{node.BPF, node.Userspace} {
		t.Run(string(datapath), func(t *testing.T) {
			s, a, b := newPair(t)
			s.useDefaultTables()
			delete(b.config, "socket")
			b.awaitOutput("status", "no router listens")
			a.startRouter()
			require.NoError(t, b.embed(datapath).WaitReady(t.Context()))
			a.awaitPeers(1)

			require.Contains(t, a.drain("b"), "b is draining")
			for _, b.frontend = range b.Addrs() {
				c := s.dialUntilServedBy(b, "a")
				for _, h := range s.hosts {
					h.awaitOutput("explain "+c.LocalAddr().String(), `dialled b at .* is served by a .*: b may get no new connections`)
				}
			}
			for _, h := range s.hosts {
				h.awaitOutput("status", `(?m)^b +draining +v0.1.0 +`+string(datapath)+` +\w+ +web +0 +[1-9]\d* +\d+ +[1-9]\d* +0 `)
				h.awaitOutput("doctor", `(?s)ok +control channel +2\n.*ok +health +2\n.*ok +paths +2\n`)
			}
			b.frontend = b.Addr4()
			require.Contains(t, b.mustCarom("undrain"), "b takes connections again")
			s.dialUntilServedBy(b, "b")
			require.Contains(t, b.mustCarom("drain"), "b is draining")
			s.dialUntilServedBy(b, "a")
			require.Regexp(t, `admin.Handler:\n#key=\w+\n$`, b.mustCarom("page"))
		})
	}
}

// The subcommands say why a program has no router. Once another program has one, they reach that.
func TestProgramWithoutRouter(t *testing.T) {
	requireNoLeak(t)
	h := newLAN(t, "a").hosts[0]
	delete(h.config, "socket")
	alone := lab.CallOn(t, h, func() (*node.Node, error) {
		return node.Start(node.Config{
			ID: "lone", Addr: netip.MustParseAddr("127.0.0.1"), Keys: []string{"00112233445566778899aabbccddeeff"},
			Services: []node.Service{{Name: "web", Port: 8080}}, Logger: logtest.New(t, "lone").Logger(),
		})
	})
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

// A program that has started beside the command leaves the router to it, and gets it only by a restart of its own.
func TestProgramLeavesTheRouterToTheCommand(t *testing.T) {
	t.Parallel()
	h := newLAN(t, "a").hosts[0]
	h.startRouter()
	program := h.embed(node.Userspace)
	h.stopRouter(unix.SIGTERM)
	err := program.WaitReady(t.Context())
	require.ErrorIs(t, err, node.ErrRouterRunning)
	require.ErrorContains(t, err, "the carom command")
	h.startRouter()

	h.stopRouter(unix.SIGKILL)
	require.NoError(t, program.Close())
	program = h.embed(node.Userspace)
	require.Eventually(t, func() bool { return program.Status().Alone == nil }, waitLimit, pollInterval)
}

// A program that starts after the command has crashed first lets the command return.
func TestProgramAwaitsTheCommand(t *testing.T) {
	t.Parallel()
	h := newLAN(t, "a").hosts[0]
	h.config["datapath"] = "userspace"
	h.startRouter()
	h.awaitPeers(0)
	h.stopRouter(unix.SIGKILL)
	log := logtest.New(t, "program")
	n := lab.CallOn(t, h, func() (*node.Node, error) {
		return node.Start(node.Config{
			Addr: h.Addr4(), Keys: []string{"00112233445566778899aabbccddeeff"}, Datapath: node.Userspace,
			Services: []node.Service{{Name: "web", Port: 80}}, Logger: log.Logger(),
		})
	})
	require.NoError(t, n.Close())
	require.Contains(t, log.String(), "unless the carom command does")
}
