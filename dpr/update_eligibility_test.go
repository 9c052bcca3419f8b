package dpr_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func TestPolicyThatChoosesAnIneligiblePeerIsToldOnce(t *testing.T) {
	for why, spoil := range map[string]func(*lb.Host){
		"draining":  func(h *lb.Host) { h.Flags = lb.Draining },
		"stale":     func(h *lb.Host) { h.Flags = lb.Stale },
		"unhealthy": func(h *lb.Host) { h.Flags = lb.Unhealthy },
		"Weight 0":  func(h *lb.Host) { h.Weight = 0 },
	} {
		t.Run(why, func(t *testing.T) {
			b := newBarePair(t, dpr.L2, sendTo("h2"))
			require.True(t, b.dial(vip, peerAnswers))
			spoil(&b.hosts[1])
			b.update()
			b.advance(time.Second)
			require.NotContains(t, b.log.String(), "Eligible", "h2 was eligible when it was chosen")
			b.log.Reset()

			b.requireForward(b.nextClient(vip).send(syn, 1000, 0), "h2")
			require.Empty(t, b.log.String(), "the packet path logs nothing")
			b.update()
			require.Regexp(t, `WARN.*web.*dpr_test.fixedPolicy.*h2.*`+why+`.*lb.Host.Eligible`, b.log.String())
			for range 3 {
				require.Equal(t, 1, b.countTries(1, time.Hour, vip, peerAnswers))
				b.update()
			}
			require.Equal(t, 1, strings.Count(b.log.String(), "Eligible"))
		})
	}
}

func TestLastResortOfAPolicyIsNoFault(t *testing.T) {
	b := newBarePair(t, dpr.L2, sendTo("h2"))
	b.hosts[0].Flags |= lb.Unhealthy
	b.hosts[1].Flags = lb.Draining
	b.update()
	require.True(t, b.dial(vip, peerAnswers))
	require.Empty(t, b.log.String())
}

func TestShippedPoliciesAreNeverTold(t *testing.T) {
	shipped := map[string]lb.Policy{
		"slow start": &policies.SlowStart{Policy: policies.Random{}},
		"holders":    policies.Holders{Fallback: policies.Random{}},
	}
	for _, name := range policies.Names() {
		policy, err := policies.Parse(name)
		require.NoError(t, err)
		shipped[name] = policy
	}
	for name, policy := range shipped {
		b := newBarePair(t, dpr.L2, policy)
		b.hosts = append(b.hosts, hostAt("h3", peerAddr.Next()))
		states := []lb.Flags{0, lb.Draining, lb.Stale, lb.Unhealthy}
		for combination := range 4 * 4 * 4 {
			b.hosts[0].Flags = states[combination%4] | lb.Local
			b.hosts[1].Flags = states[combination/4%4]
			b.hosts[2].Flags = states[combination/16]
			b.update()
			b.countTries(6, 0, vip, peerAnswers)
		}
		require.Empty(t, b.log.String(), name)
		require.Equal(t, name != "stay", b.Stats().Services["web"].RedirectedOut > 0, name)
	}
}
