package realnet

import (
	"context"
	"errors"
	"net/netip"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath/steer"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// The servers of a go on listening, but fail their check, as a demoted primary does. Those of b pass theirs.
func TestStrictServiceFailsClosed(t *testing.T) {
	const lastPort, lenientPort, latePort = port + 1, port + 2, port + 3
	eachPairDatapath(t, func(t *testing.T) {
		eachFamily(t, func(t *testing.T, v6 bool) {
			t.Parallel()
			logtest.Expect(t, logtest.Outage, logtest.ServerDown, "syn-limit")
			w, a, b := newServingPair(t, v6)
			var isDemoted atomic.Bool
			check := func(server netip.AddrPort) health.Check {
				return func(context.Context) error {
					if server.Addr() == a.addr && isDemoted.Load() {
						return errors.New("it is a replica")
					}
					return nil
				}
			}
			b.serve(t, latePort)
			ending := a.serve(t, latePort)
			for _, h := range []*host{b, a} {
				h.serve(t, lastPort)
				h.serve(t, lenientPort)
				h.nameDatagrams(t, port)
				r := h.pinnedRole(t, "")
				cfg := r.config()
				cfg.SYNRate = 2 // Even a slow machine exceeds that.
				direct := []netip.Prefix{netip.PrefixFrom(w.evil.Addr4(), 32), netip.PrefixFrom(w.evil.Addr6(), 128)}
				cfg.Services = []node.Service{
					{Name: service, Port: port, MorePorts: []node.PortRange{{First: lastPort, Last: lastPort}}, Check: check, RefuseIfNoneHealthy: true, Direct: direct},
					{Name: "udp", Proto: dpr.UDP, Port: port, Check: check, RefuseIfNoneHealthy: true, Direct: direct},
					{Name: "lenient", Port: lenientPort, Check: check},
					{Name: "late", Port: latePort, RefuseIfNoneHealthy: true}, // At a, its server ends before the router.
				}
				cfg.Services[0].Policy = r.policy() // Only the failed check moves a client.
				h.node = h.join(t, cfg)
			}
			w.await(t)
			open := servedBy(t, w.client, a.at(port), "a")
			require.NoError(t, ending.listener.Close())
			eventually(t, "a misses the listener", func() bool { return !allUp(a.node, 2) })
			isDemoted.Store(true)
			for range polls(t, "a has closed two ranges") {
				if lab.CallOn(t, a, func() (int, error) { return len(steer.ListClosedPorts()), nil }) == 2 {
					break
				}
			}
			isRedirecting := false // The engine learns of the check a moment after the kernel.
			for range polls(t, "a redirects clients, and refuses those above the rate of SYNs") {
				c, err := dial(w.client, a.at(port))
				if err != nil {
					require.ErrorIs(t, err, syscall.ECONNREFUSED)
					if isRedirecting {
						break
					}
					continue
				}
				require.NoError(t, c.Close())
				require.False(t, isRedirecting && c.served == "a", "the replica has got a client")
				isRedirecting = c.served == "b"
			}

			require.NoError(t, errors.Join(a.node.Close(), b.node.Close()))
			_, err := dial(w.client, a.at(lastPort))
			require.ErrorIs(t, err, syscall.ECONNREFUSED)
			for _, from := range []*lab.Host{w.evil, b.Host, a.Host} { // a direct client, a peer and a local one
				servedBy(t, from, a.at(port), "a")
			}
			servedBy(t, w.client, a.at(lenientPort), "a")
			a.serve(t, latePort)
			servedBy(t, w.client, a.at(latePort), "a")
			servedBy(t, w.client, b.at(port), "b")
			require.NoError(t, open.echo())

			awaitName(t, w.evil.DialForTest(t, "udp", a.at(port).String()), "a")
			refused := w.client.DialForTest(t, "udp", a.at(port).String())
			require.Empty(t, queryName(refused)+queryName(refused), "the second datagram finds what the first has left in the kernel")
		})
	})
}
