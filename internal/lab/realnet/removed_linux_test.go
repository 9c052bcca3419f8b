package realnet

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
)

// A removed service stays until its last flow has ended, whichever router restarts meanwhile. The control is a service
// that is kept.
func TestRemovedServiceOutlastsARestart(t *testing.T) {
	const removedPort, udpPort = 7001, 7002
	t.Parallel()
	for _, name := range []string{"userspace=ab", "BPF"} {
		t.Run(name, func(t *testing.T) {
			if !ownProcess(t) { // other tests' children would keep the stopped router's TUN open
				return
			}
			configs := make(map[*host]node.Config) // without the services that are removed
			w, a, b := newRedirectingWorld(t, name == "BPF", func(h *host, cfg *node.Config) {
				h.serve(t, removedPort)
				h.nameDatagrams(t, udpPort)
				cfg.Pin = lab.PinDir(t)
				cfg.NoPin = false
				configs[h] = *cfg
				policy := cfg.Services[0].Policy
				cfg.Services = append(slices.Clone(cfg.Services),
					node.Service{Name: "removed", Port: removedPort, Policy: policy},
					node.Service{Name: "datagrams", Proto: dpr.UDP, Port: udpPort, Policy: policy})
			})
			kept := servedBy(t, w.client, a.at(port), "b")
			remaining := servedBy(t, w.client, a.at(removedPort), "b")
			session := w.openUDPFlow(t, a.at(udpPort), "b")
			requireAlive := func(when string) {
				require.NoError(t, kept.echo(), when)
				require.NoError(t, remaining.echo(), when)
				for range 5 {
					server, err := askUDP(session, limit)
					require.NoError(t, err, when)
					require.Equal(t, "b", server, when)
				}
			}
			requireAlive("at first")

			// The entry host learns of the removal by a reload, and the serving host only by its restart.
			require.NoError(t, a.Do(func() error { return a.node.Reconfigure(configs[a]) }))
			for _, h := range []*host{a, b} {
				h.stop()
				h.open(t, configs[h])
				w.await(t)
				time.Sleep(4 * period) // An unused service would be dropped by now.
				requireAlive("after the restart of " + h.Name())
			}
			require.NoError(t, servedBy(t, w.client, a.at(removedPort), "a").Close())
		})
	}
}
