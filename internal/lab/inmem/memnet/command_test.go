package memnet

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/command/client"
	"github.com/carom-dpr/carom/internal/command/daemon"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/lab/inmem"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/node/access"
)

// The command runs on host a, and a program that embeds a node on host b. The subcommands see both from both.
func TestBesideAnEmbeddedRouter(t *testing.T) {
	skip.RealClock(t) // the subcommands need real sockets, which would stop a simulated clock
	for name, prefix := range map[string]string{"IPv4": "192.0.2.%d/24", "IPv6": "2001:db8::%d/64"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := inmem.New(inmem.PerfectLink)
			t.Cleanup(func() { require.NoError(t, cluster.Close()) })
			var hosts []*inmem.Host
			var addrs []netip.Addr
			for i := range 3 {
				at := netip.MustParsePrefix(fmt.Sprintf(prefix, i+1))
				h, err := cluster.AddHost(fmt.Sprint("h", i), at, nil)
				require.NoError(t, err)
				hosts, addrs = append(hosts, h), append(addrs, at.Addr())
			}
			logtest.Expect(t, logtest.Late)
			const key = "00112233445566778899aabbccddeeff"
			a := runCommand(t, hosts[0], fmt.Sprintf("id: a\naddr: %q\npeers: %q\nperiod: 100ms\nmax_flows: 4096\nkeys: {secret: %s}\nservices: {name: web, port: 80}", addrs[0], addrs[1], key))
			b, err := cluster.StartNode(hosts[1], node.Config{
				ID: "b", Addr: addrs[1], Peers: []string{addrs[0].String()}, Period: 100 * time.Millisecond, MaxFlows: 4096, Keys: []string{key},
				Services: []node.Service{{Name: "web", Port: 80}}, Logger: logtest.NewChecked(t, "b").Logger(),
			})
			require.NoError(t, err)
			serveName(t, hosts[0], "a")
			serveName(t, hosts[1], "b")

			sockets := map[string]string{"a": a, "b": filepath.Join(t.TempDir(), "s")} // a host in memory has no socket of its own
			ln, err := net.Listen("unix", sockets["b"])
			require.NoError(t, err)
			server := inspect.NewServer(access.Inspector(b).SocketHandler())
			defer server.Close()
			go server.Serve(ln)
			await := func(host, args, pattern string) {
				t.Helper()
				require.EventuallyWithT(t, func(c *assert.CollectT) {
					var out bytes.Buffer
					require.Zero(c, runClient(append(strings.Fields(args), "--socket", sockets[host]), &out, &out), out.String())
					require.Regexp(c, pattern, out.String())
				}, 30*time.Second, 50*time.Millisecond, "carom %s on %s", args, host)
			}
			dialB := func() (conn net.Conn, servedBy string) {
				conn, err := hosts[2].DialTCP(t.Context(), netip.AddrPortFrom(addrs[1], 80))
				require.NoError(t, err)
				t.Cleanup(func() { conn.Close() })
				name := make([]byte, 1)
				_, err = io.ReadFull(conn, name)
				require.NoError(t, err)
				return conn, string(name)
			}
			require.NoError(t, b.WaitReady(t.Context()))
			await("a", "status", `(?m)^a +up .*\nb +up `)
			await("b", "status", `(?m)^a +up .*\nb +up `)
			_, servedBy := dialB()
			require.Equal(t, "b", servedBy, "the control")

			await("a", "drain b", "b is draining")
			await("a", "status", `(?m)^b +draining`)
			redirected, servedBy := dialB()
			require.Equal(t, "a", servedBy)
			for _, host := range []string{"a", "b"} {
				await(host, "status", `(?m)^a .* web +1 +0 +1 +0 +1 .*\nb +draining .* web +1 +2 +1 +1 +0 `)
				await(host, "explain "+redirected.LocalAddr().String(), `dialled b at .* is served by a .*: b may get no new connections`)
				await(host, "flows --host b", `(?m) b +a +established`)
				await(host, "events", `(?m) b +info +this host is drained: it takes no new connections, except those of its bound clients \(by a\)`)
				await(host, "doctor", `ok +control channel +2\n`)
			}
			await("b", "undrain", "b takes connections again")
			await("a", "status", `(?m)^b +up`)
			await("b", "drain a", "a is draining")
			require.FileExists(t, a+".drain", "the command keeps a drain for its next start")
		})
	}
}

// runCommand runs "carom run" on a host until the test ends, and returns the path of its socket.
func runCommand(t *testing.T, h *inmem.Host, settings string) (socket string) {
	folder := t.TempDir()
	file, socket := filepath.Join(folder, "carom.yaml"), filepath.Join(folder, "s")
	require.NoError(t, os.WriteFile(file, []byte(settings+"\nhttp: 127.0.0.1:0\nsocket: "+socket+"\n"), 0o600))
	log := logtest.New(t, "the command").Logger()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- daemon.Run(ctx, file, h.Machine(), nil, log) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-done)
	})
	return socket
}

// runClient runs any other subcommand, and returns its status.
func runClient(args []string, out, errs io.Writer) int {
	root := &cobra.Command{Use: "carom"}
	root.AddCommand(client.Commands(daemon.ExamineStopped)...)
	return cli.Execute(context.Background(), root, args, out, errs)
}
