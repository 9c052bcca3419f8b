package realnet

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/internal/platform/native"
)

// A dialingMachine opens a program's connections in its host's namespace, as if the whole process ran there.
type dialingMachine struct {
	native.Machine
	host *lab.Host
}

func (m dialingMachine) Dial(ctx context.Context, to netip.AddrPort) (conn net.Conn, err error) {
	err = m.host.Do(func() (err error) {
		conn, err = m.Machine.Dial(ctx, to)
		return err
	})
	return conn, err
}

// a's policy chooses b, and b's chooses c. The service has BalancePeers.
func TestDialledHostServes(t *testing.T) {
	t.Parallel()
	for _, datapath := range []string{"BPF", "userspace=abc"} {
		t.Run(datapath, func(t *testing.T) {
			eachFamily(t, func(t *testing.T, v6 bool) {
				t.Parallel()
				w := newWorld(t, v6, "a", "b", "c")
				for name, sendTo := range map[string]string{"a": "b", "b": "c", "c": ""} {
					h := w.hosts[name]
					h.serve(t, port)
					cfg := h.role(sendTo).config()
					cfg.Services[0].BalancePeers = true
					cfg.Logger = h.loggerFor(t, cfg)
					h.node = lab.CallOn(t, h, func() (*node.Node, error) { return access.Start(dialingMachine{host: h.Host}, cfg) })
					t.Cleanup(func() { require.NoError(t, h.node.Close()) })
				}
				a, b, c := w.hosts["a"], w.hosts["b"], w.hosts["c"]
				for range polls(t, "b redirects an ordinary connection of a") {
					if mustDial(t, a.Host, b.at(port)).served == "c" {
						break
					}
				}
				call := func(from *host) (_ net.Conn, served string) {
					conn, err := from.node.DialContext(t.Context(), "tcp", fmt.Sprint(service, ":", port))
					require.NoError(t, err)
					t.Cleanup(func() { conn.Close() })
					name, err := io.ReadAll(io.LimitReader(conn, nameLen))
					require.NoError(t, err)
					return conn, string(name)
				}
				for range polls(t, "a dials b") { // It serves its calls itself until it has heard b.
					_, served := call(a)
					require.NotEqual(t, "c", served)
					if served == "b" {
						break
					}
				}

				// No datapath sees a connection to the host itself. The server never answers a request of zeros.
				own, served := call(c)
				require.Equal(t, "c", served)
				for range polls(t, "c reports that its clients wait") {
					_, err := own.Write(make([]byte, 100))
					require.NoError(t, err)
					if s := member(a.node, "c").Services; len(s) > 0 && s[0].MeanWait > time.Second/10 {
						break
					}
				}
			})
		})
	}
}
