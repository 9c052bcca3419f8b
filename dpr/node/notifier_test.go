package node_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// Clients dial three hosts in turn, between two reports. Only load notices tell a host that the others are as busy.
func TestEvenClientsAreNotShuffled(t *testing.T) {
	t.Parallel()
	redirects := func(policy lb.Policy) (redirected int) {
		synctest.Test(t, func(t *testing.T) {
			c := newTestbed(t, 3)
			for _, m := range c.machines {
				m.configure = func(_ *machine, cfg *node.Config) { cfg.Services[0].Policy = policy }
			}
			c.run(func() {
				<-time.After(5 * time.Second)
				for i := range 21 {
					s := c.open(c.machines[i%3], 'e')
					<-time.After(5 * time.Millisecond)
					s.mu.Lock()
					require.NotNil(t, s.by)
					if s.by != s.entry {
						redirected++
					}
					s.mu.Unlock()
				}
			})
		})
		return redirected
	}
	require.Zero(t, redirects(nil))
	require.Positive(t, redirects(policies.PowerOfD{}), "the control uses only reports")
}
