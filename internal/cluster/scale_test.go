package cluster_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"runtime/debug"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// The work of one host must not grow with the cluster, apart from forming. A fleet has no flows and checks no invariants,
// so it can be far larger than a world. Its calls leave out the verification of each new router, which is one more.
// Among 256 hosts, forming costs 390 calls, a peer's restart 11, and its death 9.
func TestWorkOfEachHost(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	size := skip.Size(32, 256)
	f := newFleet(size)
	measure := func(event string, maxCalls, maxPings float64, play func()) {
		f.calls = 0
		f.pings = 0
		play()
		calls, pings := float64(f.calls)/float64(size), float64(f.pings)/float64(size)
		t.Logf("%d hosts, %s: %.1f calls and %.1f pings for each host", size, event, calls, pings)
		require.LessOrEqual(t, calls, maxCalls, event)
		require.LessOrEqual(t, pings, maxPings, event)
	}

	measure("forming in 16 groups", float64(3*size), 0, func() {
		for i, h := range f.hosts {
			f.start(h)
			if (i+1)%(size/16) == 0 {
				f.run(time.Second)
			}
		}
		f.run(4 * time.Second)
	})
	measure("idling", 0, 0, func() { f.run(2 * time.Second) })
	measure("a restart", 19, 1, func() {
		f.hosts[0].machine = nil
		f.run(1500 * time.Millisecond)
		f.start(f.hosts[0])
		f.run(5 * time.Second)
	})
	measure("5 s with 2 % loss", 0, 5, func() {
		f.lossPercent = 2
		f.run(5 * time.Second)
		f.lossPercent = 0
	})
	measure("a quarter of the routers stall for 2 s", 0, 10, func() {
		for _, isFrozen := range []bool{true, false} {
			for _, h := range f.hosts[:size/4] {
				h.isFrozen = isFrozen
			}
			f.run(2 * time.Second)
		}
	})

	gone := f.hosts[1]
	measure("a death", 20, 20, func() {
		gone.machine = nil
		gone.isOff = true
		f.run(30 * time.Second)
	})
	require.Equal(t, 1, f.countStandbys(gone))
	f.requireState(t, gone, cluster.Dead)

	measure("a retirement", 20, 1, func() {
		f.hosts[2].post(0, cluster.Event{Request: cluster.Request{Kind: cluster.Retire, Peer: gone.self.ID}})
		f.run(5 * time.Second)
	})
	f.requireState(t, gone, cluster.Left)
	require.LessOrEqual(t, f.mostRequests, 32+8, "calls and pings that one step has started")
}

// A fleet is a cluster of bare machines. Reports take no time, a call takes one tick, and a lost ping two.
type fleet struct {
	hosts []*fleetHost
	byID  map[string]*fleetHost
	rng   *rand.Rand
	now   time.Time
	ticks int

	lossPercent                int // of the reports
	calls, pings, mostRequests int
}

const (
	fleetPeriod = 500 * time.Millisecond
	fleetTick   = fleetPeriod / period
)

type fleetHost struct {
	self            reports.Member // its next report
	machine         *cluster.StateMachine
	out             *cluster.Output
	isOff, isFrozen bool
	isDue           bool
	heard           []heardReport      // by the number of its sender
	events          [2][]cluster.Event // for the next step, and the one after
}

type heardReport struct {
	report     *reports.Member
	at, steady time.Time
}

func newFleet(size int) *fleet {
	f := &fleet{byID: map[string]*fleetHost{}, rng: rand.New(rand.NewPCG(1, 2)), now: epoch}
	for i := range size {
		addr := netip.AddrFrom4([4]byte{10, 0, byte(i / 200), byte(1 + i%200)})
		h := &fleetHost{self: reports.Member{ID: fmt.Sprint("h", i), Node: netip.AddrPortFrom(addr, 7000), Frontends: []netip.Addr{addr}}}
		f.hosts = append(f.hosts, h)
		f.byID[h.self.ID] = h
	}
	return f
}

func (f *fleet) start(h *fleetHost) {
	h.self.Incarnation++
	h.out = new(cluster.Output)
	h.heard = make([]heardReport, len(f.hosts))
	h.machine = cluster.New(cluster.Config{
		ID: h.self.ID, Node: h.self.Node, Period: fleetPeriod, DeadAfter: 54 * fleetPeriod, GracePeriod: 20 * fleetPeriod,
		TakeoverLimit: time.Hour, MaxPeers: len(f.hosts), SameLink: func(_, _ *reports.Member) bool { return true },
	})
}

func (h *fleetHost) runs() bool { return h.machine != nil && !h.isFrozen }

func (h *fleetHost) post(delay int, e cluster.Event) { h.events[delay] = append(h.events[delay], e) }

func (f *fleet) run(d time.Duration) {
	for range d / fleetTick {
		f.now = f.now.Add(fleetTick)
		f.ticks++
		for i, h := range f.hosts {
			if h.runs() && (f.ticks+i)%period == 0 {
				f.sendReport(i)
			}
		}
		for _, h := range f.hosts {
			if h.runs() {
				f.step(h)
			}
		}
	}
}

func (f *fleet) sendReport(from int) {
	sender := f.hosts[from]
	sender.self.Seq++
	report := new(sender.self)
	for _, to := range f.hosts {
		if to == sender || !to.runs() || f.rng.IntN(100) < f.lossPercent {
			continue
		}
		last := &to.heard[from]
		if f.now.Sub(last.at) > reports.LateAfter(fleetPeriod) {
			last.steady = f.now
			to.isDue = true
		} else if len(report.Takeovers) != len(last.report.Takeovers) {
			to.isDue = true
		}
		last.report = report
		last.at = f.now
	}
}

func (f *fleet) step(h *fleetHost) {
	events := h.events[0]
	h.events = [2][]cluster.Event{h.events[1]}
	if len(events) == 0 && !h.isDue && f.now.Before(h.out.Next) {
		return
	}
	members := make([]reports.Member, 0, len(f.hosts))
	for _, last := range h.heard {
		if last.report != nil {
			member := *last.report
			member.Age = f.now.Sub(last.at)
			member.OnTimeFor = f.now.Sub(last.steady)
			members = append(members, member)
		}
	}
	h.out = h.machine.Step(cluster.Input{Now: f.now, Members: members, Events: events, Frontends: h.self.Frontends})
	h.isDue = false
	h.self.Handovers = h.out.Handovers
	h.self.Takeovers = nil
	for i := range h.out.Peers {
		if p := &h.out.Peers[i]; p.Takeover.Phase != cluster.Idle {
			h.self.Takeovers = append(h.self.Takeovers, reports.HashHost(p.ID))
		}
	}
	f.mostRequests = max(f.mostRequests, len(h.out.Requests))
	for _, request := range h.out.Requests {
		f.perform(h, request)
	}
}

func (f *fleet) perform(h *fleetHost, request cluster.Request) {
	e := cluster.Event{Request: request}
	peer := f.byID[request.Peer]
	delay := 0
	switch request.Kind {
	case cluster.Ping:
		f.pings++
		e.OK = !peer.isOff
		if peer.isOff {
			delay = 1
		}
	case cluster.Sync:
		f.calls++
		e.OK = peer.runs()
		if e.OK {
			records := h.out.SyncRecords(f.now)
			e.Records = peer.out.SyncRecords(f.now)
			e.Hears = peer.out.Hears(records, f.now)
			if len(records) > 0 {
				peer.post(0, cluster.Event{Request: cluster.Request{Kind: cluster.PeerRecords}, Records: records})
			}
		}
	case cluster.SolicitAddrs:
		if f.countStandbys(peer) == 0 {
			e.FreeAddrs = request.Addrs
		}
	}
	h.post(delay, e)
}

func (f *fleet) countStandbys(owner *fleetHost) (n int) {
	for _, h := range f.hosts {
		if h.machine != nil && h.out.Peer(owner.self.ID).Takeover.IsAnnounced() {
			n++
		}
	}
	return n
}

func (f *fleet) requireState(t *testing.T, of *fleetHost, want cluster.State) {
	t.Helper()
	for _, h := range f.hosts {
		if h != of {
			require.Equal(t, want, h.out.Peer(of.self.ID).State, h.self.ID)
		}
	}
}
