package realnet

import (
	"context"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// One of a program's functions stops returning. The log must name it, no calls may pile up, and Close must return.
func TestStuckCallbacks(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		use  func(s *node.Service, hang func())
		logs string
	}{
		"Check": {
			use: func(s *node.Service, hang func()) {
				s.Check = func(netip.AddrPort) health.Check {
					return func(context.Context) error {
						hang()
						return nil
					}
				}
			},
			logs: "the check has not returned",
		},
		"Load": {
			use: func(s *node.Service, hang func()) {
				s.Load = func() int {
					hang()
					return 0
				}
			},
			logs: "Service.Load does not return",
		},
		"Build": {
			use: func(s *node.Service, hang func()) {
				s.Policy = lb.PolicyFunc(func(snap *lb.Snapshot) lb.Picker {
					hang()
					return policies.Stay{}.Build(snap)
				})
			},
			logs: "Build does not return",
		},
		"Pick": {
			use: func(s *node.Service, hang func()) {
				pick := func(lb.Flow, time.Duration) lb.Choice {
					hang()
					return lb.Choice{}
				}
				s.Policy = lb.PolicyFunc(func(*lb.Snapshot) lb.Picker { return lb.PickerFunc(pick) })
			},
			logs: "Pick does not return",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			logtest.Expect(t, tt.logs, logtest.ServerDown, logtest.Outage, logtest.Late)
			w, a := newLoneHost(t, false)
			a.serve(t, port)
			log := logtest.New(t, "a")
			cfg := a.role("").config()
			cfg.Logger = log.Logger()

			var calls atomic.Int32
			released := make(chan struct{})
			defer func() {
				close(released)
				eventually(t, "the router ends", func() bool { return !a.hasRouter() })
			}()
			tt.use(&cfg.Services[0], func() {
				calls.Add(1)
				<-released
			})
			n := lab.CallOn(t, a, func() (*node.Node, error) { return startRequired(cfg) })
			defer n.Close()
			eventually(t, tt.logs, func() bool {
				c, err := w.client.DialContext(t.Context(), "tcp", a.at(port).String())
				require.NoError(t, err, "the host serves its own clients")
				c.Close()
				return strings.Contains(log.String(), tt.logs)
			})

			if err := n.Close(); name == "Pick" {
				require.ErrorContains(t, err, "abandoned")
			} else {
				require.NoError(t, err)
			}
			require.EqualValues(t, 1, calls.Load())
		})
	}
}
