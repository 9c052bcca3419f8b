package node_test

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// New rejects arguments that would make the running node panic.
func TestNewRefuses(t *testing.T) {
	tests := map[string]struct {
		spoil func(*node.Config, *node.Parts)
		want  string
	}{
		"no device":   {func(_ *node.Config, h *node.Parts) { h.Device = nil }, "Parts.Device is nil"},
		"no replies":  {func(_ *node.Config, h *node.Parts) { h.Replies = nil }, "Parts.Replies is nil"},
		"no tunnel":   {func(_ *node.Config, h *node.Parts) { h.Tunnel = nil }, "Parts.Tunnel is nil"},
		"no reports":  {func(_ *node.Config, h *node.Parts) { h.Reports = nil }, "Parts.Reports is nil"},
		"no listener": {func(_ *node.Config, h *node.Parts) { h.Listener = nil }, "Parts.Listener is nil"},
		"no dial":     {func(_ *node.Config, h *node.Parts) { h.Dial = nil }, "Parts.Dial is nil"},
		"no transport": {func(c *node.Config, _ *node.Parts) {
			c.Peers = nil
			c.Transport = reports.Opener(func(reports.TransportConfig) (reports.Transport, error) { return nil, nil })
		}, "it returned nil"},
		"too many flows": {func(c *node.Config, _ *node.Parts) { c.MaxFlows = math.MaxInt }, "MaxFlows is"},
		"policy":         {func(c *node.Config, _ *node.Parts) { c.Services[0].Policy = &policies.SlowStart{} }, "Policy cannot be used: SlowStart.Policy"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			cfg, host := singleNodeParts()
			test.spoil(&cfg, &host)
			_, err := node.NewRouter(cfg, host)
			require.ErrorContains(t, err, test.want)
		})
	}
}

func TestValidateRefusesPolicies(t *testing.T) {
	for want, policy := range map[string]lb.Policy{
		"nil *policies.RoundRobin": (*policies.RoundRobin)(nil),
		"SlowStart.Policy":         &policies.SlowStart{},
		"SlowStart.WarmPolicy":     &policies.SlowStart{Policy: policies.Stay{}, WarmPolicy: (*policies.Maglev)(nil)},
		"nil *policies.Maglev":     &policies.SlowStart{Policy: &policies.SlowStart{Policy: (*policies.Maglev)(nil)}},
	} {
		cfg, _ := singleNodeParts()
		cfg.Services[0].Policy = policy
		err := cfg.Validate()
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, `Services[0].Policy`)
	}
}
