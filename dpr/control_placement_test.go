package dpr_test

import (
	"errors"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func TestSetSnapshotRefuses(t *testing.T) {
	e := newEngine(t, dpr.Config{MaxFlows: 64})
	require.ErrorContains(t, e.Control().Placement.SetSnapshot("web", nil, new(lb.Snapshot), nil, time.Now()), "policy is nil")
	require.ErrorContains(t, e.Control().Placement.SetSnapshot("web", (*policies.Maglev)(nil), new(lb.Snapshot), nil, time.Now()), "nil *policies.Maglev")
	require.ErrorContains(t, e.Control().Placement.SetSnapshot("web", policies.Stay{}, nil, nil, time.Now()), "snapshot is nil")
	require.ErrorContains(t, e.Control().Placement.SetSnapshot("web", policies.Stay{}, new(lb.Snapshot), nil, time.Now()), "no service")
}

func pickingBy(pick lb.PickerFunc) lb.PolicyFunc { return func(*lb.Snapshot) lb.Picker { return pick } }

// A faulty policy does not stop the server: connections are served here, and there is an
// error.
func TestPolicyWithAFault(t *testing.T) {
	for fault, policy := range map[string]lb.PolicyFunc{
		"no picker":    func(*lb.Snapshot) lb.Picker { return nil },
		"not today":    func(*lb.Snapshot) lb.Picker { panic("not today") },
		"not this one": pickingBy(func(lb.Flow, time.Duration) lb.Choice { panic("not this one") }),
		"out of range": pickingBy(func(lb.Flow, time.Duration) lb.Choice { return lb.Choice{Action: lb.Redirect, Host: 7} }),
	} {
		t.Run(fault, func(t *testing.T) {
			b := newFixture(t, dpr.Config{})
			snap := &lb.Snapshot{Hosts: []lb.Host{{ID: "h1", Weight: 1, Flags: lb.Local}, {ID: "h2", Weight: 1}}}
			first := b.Control().Placement.SetSnapshot("web", policy, snap, nil, b.now)
			for i := range uint16(3) {
				got := b.fromNetwork(dprtest.TCP(netip.AddrPortFrom(client.Addr(), 1000+i), vip, dprtest.Options{Flags: dprtest.SYN}))
				require.Equal(t, dpr.ToStack, got.Verdict)
			}
			require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}})) // the fault must outlast this
			require.ErrorContains(t, errors.Join(first, b.Control().Placement.SetSnapshot("web", b.policy, snap, nil, b.now)), fault)
			b.requireForward(b.fromNetwork(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.SYN})), "h2")
			require.NoError(t, b.Control().Placement.SetSnapshot("web", b.policy, snap, nil, b.now), "told once")
		})
	}
}

func TestSnapshotIsDated(t *testing.T) {
	b, snap := newFixture(t, dpr.Config{}), &lb.Snapshot{}
	var last *lb.Snapshot
	policy := lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
		last = s
		return b.policy.Build(s)
	})
	require.NoError(t, b.Control().Placement.SetSnapshot("web", policy, snap, nil, b.now))
	first := last
	require.NoError(t, b.Control().Placement.SetSnapshot("web", policy, snap, nil, b.now.Add(time.Minute)))
	require.Equal(t, first.Taken+time.Minute, last.Taken)
	require.Zero(t, snap.Taken, "the caller's snapshot is not written to")
}

func TestThisHostIsTheOneWithTheFlag(t *testing.T) {
	b, port := newFixture(t, dpr.Config{}), 0
	syn := func() dpr.Packet {
		port++
		return b.fromNetwork(dprtest.TCP(clientPort(port), vip, dprtest.Options{Flags: dprtest.SYN}))
	}
	set := func(h2, h3 lb.Flags) error {
		hosts := []lb.Host{{ID: "h2", Weight: 1, Flags: h2}, {ID: "h3", Weight: 1, Feed: lb.Feed{Reported: 100}, Flags: h3}}
		return b.Control().Placement.SetSnapshot("web", policies.LeastConnections{}, &lb.Snapshot{Hosts: hosts}, nil, b.now)
	}
	require.NoError(t, set(lb.Local, 0))
	require.Equal(t, dpr.ToStack, syn().Verdict)
	require.NoError(t, set(0, 0))
	b.requireForward(syn(), "h2") // without a flag, the first host is a peer like any other
	require.ErrorContains(t, set(lb.Local, lb.Local), `hosts "h2" and "h3" both have the flag lb.Local`)
	b.requireForward(syn(), "h2")
}

func TestSetPeersFillsInIDs(t *testing.T) {
	b, peers := newFixture(t, dpr.Config{}), []dpr.Peer{{Name: "new", ID: 7}, {Name: "h2"}}
	require.NoError(t, b.Control().SetPeers(peers))
	require.Equal(t, peers[1].ID, b.fromNetwork(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.SYN})).Peer)
	require.NotContains(t, []dpr.PeerID{0, 7, peers[1].ID}, peers[0].ID)
}

func TestOwnCountIsAlwaysUpToDate(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	own := b.Live("", "later")
	require.NoError(t, b.SetServices([]dpr.Service{{Name: "later", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{vip.Addr()}}}))
	b.fromNetwork(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.SYN}))
	require.EqualValues(t, 1, own.Load())
	b.fromPeer("h2", dprtest.TCP(clientPort(1), vip, dprtest.Options{Flags: dprtest.SYN}))
	require.EqualValues(t, 2, own.Load(), "what peers redirect here is served here, too")
	b.fromNetwork(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.RST, Seq: 1}))
	require.EqualValues(t, 1, own.Load())
	b.advance(time.Hour)
	require.Zero(t, own.Load(), "a flow that times out is no load")
}
