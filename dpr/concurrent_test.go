//go:build race

package dpr_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/pairwise"
	"github.com/carom-dpr/carom/lb"
)

func TestSettingsPairwise(t *testing.T) {
	b := newBench(t, small)
	var names atomic.Int32
	fresh := func() string { return fmt.Sprint(names.Add(1)) }
	pairwise.Run(
		func() {
			_ = b.SetServices([]dpr.Service{service("web", 80, vip.Addr()), service(fresh(), 81, vip.Addr())})
		},
		func() { _ = b.SetPeers([]dpr.Peer{{Name: "h2"}, {Name: fresh()}}) },
		func() { _ = b.SetSnapshot("web", b.policy, &lb.Snapshot{Self: -1}) },
		func() { _ = b.SetFailing("web", []string{"h2"}) },
		func() { _ = b.SetSockets("web", dpr.Sockets{Live: new(atomic.Int32)}) },
		func() { b.Live(fresh(), "web") },
		func() { b.Handed(fresh(), "web") },
		func() { b.Open("h2", "web") },
		func() { b.Serving("web") },
		func() { b.Stats() },
		func() { b.Tick(b.now) },
		func() { b.from(tcp(syn, 0, 0)) },
	)
}

func TestFragmentsPairwise(t *testing.T) {
	first, second := halves(client, dns, 1)
	_, orphan := halves(client, dns, 2)
	long := datagram(client, 100, dprtest.Options{})
	var b *bench
	process := func(data []byte) { b.Process([]dpr.Packet{packet(data)}, b.now) }
	pairwise.After(func() {
		b = newNarrow(t)
		process(second) // is held
		process(long)   // leaves fragments to be fetched
	},
		func() { process(first) },
		func() { process(orphan) },
		func() { process(long) },
		func() { b.Extra(dpr.NewPackets(1, 2048), b.now) },
		func() { b.Tick(b.now.Add(time.Minute)) },
	)
}

func TestQuestionsPairwise(t *testing.T) {
	var c *carrying
	pairwise.After(func() {
		c = newCarrying(t)
		c.from(tcp(syn, 0, 0))
		for _, f := range c.kernel.flows {
			f.State = dpr.Established
		}
		c.kernel.now = c.now.Add(time.Minute)
	},
		func() { c.Tick(c.kernel.now) },
		func() { c.Questions(nil) },
	)
}
