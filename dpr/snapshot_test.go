package dpr_test

import (
	"errors"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func TestSetSnapshotRefuses(t *testing.T) {
	e, err := dpr.New(dpr.Config{MaxFlows: 64})
	require.NoError(t, err)
	defer e.Close()
	require.ErrorContains(t, e.SetSnapshot("web", nil, new(lb.Snapshot)), "policy is nil")
	require.ErrorContains(t, e.SetSnapshot("web", (*policies.Ring)(nil), new(lb.Snapshot)), "nil *policies.Ring")
	require.ErrorContains(t, e.SetSnapshot("web", policies.Stay{}, nil), "snapshot is nil")
	require.ErrorContains(t, e.SetSnapshot("web", policies.Stay{}, new(lb.Snapshot)), "no service")
}

// A wrong is a faulty policy.
type wrong struct {
	build func() lb.Picker
	pick  func() lb.Choice
}

func (w wrong) Build(*lb.Snapshot) lb.Picker {
	if w.build != nil {
		return w.build()
	}
	return w
}

func (w wrong) Pick(lb.Flow, time.Duration) lb.Choice { return w.pick() }

// A faulty policy does not stop the server: connections are served here, and there is an
// error.
func TestPolicyWithAFault(t *testing.T) {
	for fault, policy := range map[string]wrong{
		"no picker":    {build: func() lb.Picker { return nil }},
		"not today":    {build: func() lb.Picker { panic("not today") }},
		"not this one": {pick: func() lb.Choice { panic("not this one") }},
		"out of range": {pick: func() lb.Choice { return lb.Choice{Do: lb.Send, Host: 7} }},
	} {
		t.Run(fault, func(t *testing.T) {
			b := newBench(t, dpr.Config{})
			snap := &lb.Snapshot{Hosts: []lb.Host{{ID: "h1", Weight: 1, Flags: lb.Local}, {ID: "h2", Weight: 1}}}
			first := b.SetSnapshot("web", policy, snap)
			for i := range uint16(3) {
				got := b.from(dprtest.TCP(netip.AddrPortFrom(client.Addr(), 1000+i), vip, dprtest.Options{Flags: dprtest.SYN}))
				require.Equal(t, dpr.Local, got.Verdict)
			}
			require.NoError(t, b.SetPeers([]dpr.Peer{{Name: "h2"}})) // the fault must outlast this
			require.ErrorContains(t, errors.Join(first, b.SetSnapshot("web", b.policy, snap)), fault)
			b.requireForward(b.from(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.SYN})), "h2")
			require.NoError(t, b.SetSnapshot("web", b.policy, snap), "told once")
		})
	}
}
