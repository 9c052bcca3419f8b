//go:build race

package hostnet

import (
	"fmt"
	"maps"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netns"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestNetPairwise(t *testing.T) {
	r := newRig(t).start(member(linked))
	others, list := peerAddrs(linked), services(r.host)
	syn := dprtest.TCP(r.config.Node, r.config.Node, dprtest.Options{})
	pairwise.Run(
		func() { r.mu.Lock(); defer r.mu.Unlock(); r.closed = false }, // stands for Close
		func() { _, _ = r.Foreign(others) },
		func() { _ = r.Hold(others, time.Second) },
		func() { _ = r.SetLost(nil) },
		func() { r.Held(others) },
		func() { _ = r.SetServices(list) },
		func() { _, _ = r.SetPeers(nil), r.SetPeers([]dpr.Peer{member(linked)}) },
		func() { _ = r.SetKeys(secrets("a")) },
		func() { r.Offload() },
		func() { _, _ = r.Stats() },
		func() { _, _ = r.PathMTU(others[0]) },
		func() { _ = r.SendProbe(&dpr.Packet{Buf: syn, Len: len(syn)}, dpr.ByLink, 0, nil) },
		func() { r.Shadow(others[0]) },
	)
}

func TestClosePairwise(t *testing.T) {
	var n *Net
	pairwise.After(func() {
		home, err := netns.Get()
		require.NoError(t, err)
		next := &Net{home: home}
		t.Cleanup(func() { require.NoError(t, next.Close()) })
		n = next
	},
		func() { _ = n.Close() },
		func() { _ = n.InNamespace(func() error { return nil }) },
	)
}

func TestFlowMapPairwise(t *testing.T) {
	r := newRig(t).start(member(linked))
	m, f := r.flows, *r.flow(1, linked)
	hosts, slots := m.hosts, m.slots
	open := func() { m.setHosts(maps.Clone(hosts), maps.Clone(slots)) }
	var names atomic.Int32
	pairwise.After(open, open, m.close, m.sessions.expire,
		func() { m.Carry(new(f)) },
		func() { m.Find(new(f)) },
		func() { m.Forget(new(f)) },
		func() { _, _ = m.read(new(ebpf.MapBatchCursor), make([]datapathFlowKey, 1), make([]datapathFlow, 1)) },
		func() { m.carried(new(keyOf(&f)), new(datapathFlow)) },
		func() { m.counters.number(fmt.Sprint(names.Add(1)), "web") },
		func() { m.sessions.rest(datapathSessionKey{}) },
	)
}

func TestRunPairwise(t *testing.T) {
	r, ended := newRig(t).start(), make(chan error)
	r.repairAfter = time.Millisecond
	go func() { ended <- r.Run(t.Context()) }()
	r.mu.Lock()
	r.closed = true // Close itself makes calls that order the two goroutines
	r.mu.Unlock()
	require.ErrorIs(t, <-ended, os.ErrClosed)
	r.closed = false
}
