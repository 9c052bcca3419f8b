// The race detector makes large clusters many times slower, and the tests with a testbed run the same code under it.

//go:build !race

package controlplane_test

import (
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/rpc"
)

const (
	// callsToForm is how many calls a host may make for each peer while the cluster forms.
	callsToForm = 4
	// perChange is how many calls, and how many pings, a change of one peer may cost a host in a cluster of any size.
	perChange = 20
)

// What a change in the cluster costs each host does not grow with the cluster, and idling and lost reports cost nothing.
// The figures are means over all hosts, since a few, such as a standby, must call everybody. The option -v prints them.
// Among 16 listed hosts, forming costs 45 calls, a peer's restart 12, and its death 10. Among 64, they cost 189, 14 and 16.
// An idle cluster makes no calls, even if 2 % of its packets are lost.
//
// An attempt that gets no connection costs no TLS handshake, and is printed but has no limit. Most are verifications
// that a new host turns away, because it has not heard of the caller yet.
func TestCountsPerHost(t *testing.T) {
	for _, tt := range []struct {
		name       string
		hosts      int
		usesGossip bool
		isShort    bool
	}{
		{name: "list of 16", hosts: 16, isShort: true},
		{name: "gossip of 16", hosts: 16, usesGossip: true},
		{name: "list of 64", hosts: 64},
		{name: "gossip of 64", hosts: 64, usesGossip: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if !tt.isShort { // and alone, or it would make the hosts of other tests late
				skip.Long(t, "it runs many routers")
			} else {
				t.Parallel()
			}
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, tt.hosts, tt.usesGossip)
				defer f.close()
				table := new(countTable)
				defer func() { t.Logf("means for each host:%s", &table.text) }()
				f.fillTable(table)
				require.Empty(t, table.excesses)
			})
		})
	}
}

// Besides the failover peers, only those hosts ping a late peer at once whose clients wait for the verdict.
func TestWhoPingsALatePeerAtOnce(t *testing.T) {
	const (
		hosts         = 5
		failoverPeers = 3
		all           = hosts - 1
	)
	for name, tt := range map[string]struct {
		boundTo string // the host to which each host has bound a client; empty without persistence
		backup  []string
		want    int
	}{
		"a plain service":                 {want: failoverPeers},
		"clients may be bound to it":      {boundTo: "h1", want: all},
		"it is the last primary host":     {backup: []string{"h2", "h3", "h4", "h5"}, want: all},
		"another primary host is serving": {backup: []string{"h3", "h4", "h5"}, want: failoverPeers},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, hosts, false)
				defer f.close()
				f.configure = func(s *node.Service) {
					s.Backup = tt.backup
					if tt.boundTo != "" {
						s.Persistence = time.Hour
					}
				}
				f.form()
				for _, h := range f.hosts {
					h.bindClient(tt.boundTo)
					h.hasPinged.Store(false)
				}
				f.hosts[0].powerOff()
				time.Sleep(3 * time.Second) // the other hosts ping after 4.5 s
				pinging := slices.DeleteFunc(f.running(), func(h *fleetHost) bool { return !h.hasPinged.Load() })
				require.Equal(t, tt.want, len(pinging))
			})
		})
	}
}

// bindClient binds a client of this host to a serving host, if the service has persistence.
func (h *fleetHost) bindClient(to string) {
	binding := control.Binding{Client: netip.MustParseAddr("203.0.113.1"), Host: uint32(reports.HashHost(to))}
	h.router.Engine().Control().Bindings.Merge("web", slices.Values([]control.Binding{binding}), time.Now())
}

// fillTable takes one cluster through all changes in turn, since forming is the dearest of them.
func (f *fleet) fillTable(table *countTable) {
	peers := len(f.hosts) - 1
	removed := f.hosts[peers]
	victim := f.hosts[peers-1]

	formed := f.measure(f.form)
	require.GreaterOrEqual(f.t, formed.calls, float64(peers), "each host must verify each peer, so calls have escaped the count")
	table.addCalls("to form", formed, callsToForm*peers)

	idle := f.measureRate(5 * time.Second)
	table.add("pings a second when idle", idle.pings, 0)
	table.addCalls("a second when idle", idle, 0)

	// A restart costs about two calls for each host whose failover peer the restarted one is. Those are three on
	// average, but up to nine among 64, so one restart says little.
	const restarts = 4
	restart := f.measure(func() {
		for _, h := range f.hosts[len(f.hosts)-restarts:] {
			f.restart(h)
		}
	}).per(restarts)
	table.addCalls("for a peer's restart", restart, perChange)

	if !f.usesGossip {
		f.isLossy.Store(true)
		lossy := f.measureRate(10 * time.Second)
		f.isLossy.Store(false)
		table.addCalls("a second at 2 % loss", lossy, 0)
		f.settle("all hosts are up after the loss", f.seesAllUp)
	}

	death := f.measure(func() { f.kill(victim) })
	require.Positive(f.t, death.pings, "only pings make a peer dead, so they have escaped the count")
	table.addCalls("for a peer's death", death, perChange)
	table.add("pings for a peer's death", death.pings, perChange)

	forgetting := f.measure(func() { f.forget(victim) })
	table.addCalls("for a retirement by Forget", forgetting, perChange)

	removal := f.measure(func() { f.remove(removed) })
	table.addCalls("for a retirement by Remove", removal, perChange)
}

// form starts all routers within one report period.
func (f *fleet) form() {
	for _, h := range f.hosts {
		h.startRouter()
		time.Sleep(reports.DefaultPeriod / time.Duration(len(f.hosts)))
	}
	f.settle("the cluster has formed", f.seesAllUp)
}

// restart stops a router for so long that its peers miss it.
func (f *fleet) restart(h *fleetHost) {
	h.stopRouter()
	time.Sleep(3 * reports.DefaultPeriod)
	h.startRouter()
	f.settle("the restarted router has joined", f.seesAllUp)
}

// kill cuts a host's power, and requires that all others declare it dead, and that one takes it over.
func (f *fleet) kill(victim *fleetHost) {
	victim.powerOff()
	time.Sleep(20 * time.Second) // no verdict is due yet, and asking for it costs processor time
	f.settle("the host is dead", func(h *fleetHost) bool {
		return slices.Equal(h.router.Status().Dead, []string{victim.id})
	})
	require.Len(f.t, f.standbysOf(victim), 1)
}

// forget retires a dead host at one peer, which has to tell the others.
func (f *fleet) forget(dead *fleetHost) {
	require.NoError(f.t, f.hosts[0].router.Forget(dead.id))
	f.awaitRetirement(dead)
}

// remove stops a router, and retires its host at all peers.
func (f *fleet) remove(h *fleetHost) {
	h.stopRouter()
	f.notifyPeers(h)
	f.awaitRetirement(h)
}

// notifyPeers makes the calls of node.Remove, which itself needs a kernel.
func (f *fleet) notifyPeers(h *fleetHost) {
	keys, err := reports.NewKeyring(fleetKey)
	require.NoError(f.t, err)
	listener := h.listen(gue.Port)
	defer listener.Close()
	channel, err := rpc.New(rpc.Config{
		ID: h.id, Keys: keys, Listener: listener, Dial: h.dialControl,
		Known: func(netip.Addr) bool { return false }, Handler: http.NotFoundHandler(),
	})
	require.NoError(f.t, err)
	defer channel.Close()
	for _, peer := range f.running() {
		to := rpc.Target{ID: peer.id, Addr: netip.AddrPortFrom(peer.addr, gue.Port)}
		require.NoError(f.t, channel.Call(h.countingCalls(), to, platform.PathRetire, nil, nil))
	}
}

func (f *fleet) awaitRetirement(retired *fleetHost) {
	f.settle("the host is retired", func(h *fleetHost) bool {
		return !slices.ContainsFunc(h.router.Status().Members, func(m reports.Member) bool { return m.ID == retired.id })
	})
	require.Empty(f.t, f.standbysOf(retired))
}

// standbysOf returns the IDs of the hosts that answer for an owner's address.
func (f *fleet) standbysOf(owner *fleetHost) (ids []string) {
	for _, h := range f.running() {
		if h.hasTakenOver(owner) {
			ids = append(ids, h.id)
		}
	}
	return ids
}

// seesAllUp reports whether a host has all others as peers, and finds nothing wrong with them.
func (f *fleet) seesAllUp(h *fleetHost) bool {
	s := h.router.Status()
	if len(s.Unreachable)+len(s.Dead)+len(s.SyncFailed)+len(s.Takeovers) > 0 {
		return false
	}
	isDown := func(m reports.Member) bool { return m.State != reports.Up }
	return len(s.Members) == len(f.hosts) && !slices.ContainsFunc(s.Members, isDown)
}

const (
	// quietTime without a call shows that a change has had all its effects. The second sync with a peer is due after a second.
	quietTime = 2 * time.Second
	// settleLimit ends the wait in a cluster that never falls quiet.
	settleLimit = 20 * time.Second
)

// settle waits until a goal has been reached at each running host, and then until the calls have ended. So the count of
// a change includes its late effects.
func (f *fleet) settle(goal string, isReached func(*fleetHost) bool) {
	deadline := time.Now().Add(settleLimit)
	for _, h := range f.running() {
		for !isReached(h) {
			require.True(f.t, time.Now().Before(deadline), "%s does not find that %s", h.id, goal)
			time.Sleep(reports.DefaultPeriod / 2)
		}
	}
	for {
		attempts := f.attempts.Load()
		time.Sleep(quietTime)
		if f.attempts.Load() == attempts {
			return
		}
		if time.Now().After(deadline) {
			f.t.Errorf("the calls do not end after %s", goal)
			return
		}
	}
}

// A meanCost is what something has cost a host, as the mean over the fleet.
type meanCost struct{ attempts, calls, pings float64 }

func (f *fleet) measure(change func()) meanCost {
	attempts := f.attempts.Load()
	calls := f.calls.Load()
	pings := f.pings.Load()
	change()
	hosts := float64(len(f.hosts))
	return meanCost{
		attempts: float64(f.attempts.Load()-attempts) / hosts,
		calls:    float64(f.calls.Load()-calls) / hosts,
		pings:    float64(f.pings.Load()-pings) / hosts,
	}
}

// measureRate lets some time pass, and returns the cost of a second.
func (f *fleet) measureRate(d time.Duration) meanCost {
	return f.measure(func() { time.Sleep(d) }).per(d.Seconds())
}

func (c meanCost) per(n float64) meanCost {
	return meanCost{attempts: c.attempts / n, calls: c.calls / n, pings: c.pings / n}
}

// A countTable collects all counts, so that one that is too high does not hide the others.
type countTable struct {
	text     strings.Builder
	excesses []string // the names of the counts that are above their limits
}

func (t *countTable) addCalls(what string, cost meanCost, limit int) {
	t.add("calls "+what, cost.calls, limit)
	fmt.Fprintf(&t.text, "   and %.1f attempts without a connection", cost.attempts-cost.calls)
}

func (t *countTable) add(name string, count float64, limit int) {
	fmt.Fprintf(&t.text, "\n%-34s %8.3f   at most %3d", name, count, limit)
	if count > float64(limit) {
		t.excesses = append(t.excesses, name)
	}
}
