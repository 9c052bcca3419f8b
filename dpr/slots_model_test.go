package dpr_test

import (
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/seeded"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// The model of connection slots plays histories to three hosts with MaxConnections. It is always the same histories, unless
// the command line asks for others:
//
//	go test ./dpr -run TestSlotModel -rapid.checks=10000

func TestSlotModel(t *testing.T) {
	var seen slotCoverage
	checkSeeded(t, skip.Size(30, 150), func(t *rapid.T) {
		setup := rapid.Custom(drawLossySetup).Draw(t, "setup")
		events := rapid.Custom(drawEvents).Draw(t, "events")
		rapid.SyncTest(t, func(t *rapid.T) { playSlotHistory(t, setup, events, &seen) })
	})
	t.Logf("%+v", seen)
	require.NotZero(t, seen.redirected)
	require.NotZero(t, seen.queued)
	require.NotZero(t, seen.full)
	require.NotZero(t, seen.refused)
	require.NotZero(t, seen.lateACKs)
}

// These are shrunk histories that have each shown a fault.
func TestSlotHistories(t *testing.T) {
	for name, events := range map[string][]slotEvent{
		"a restarted server does not get the whole queue": {
			{Action: dials, Host: 2, Count: 4, Chosen: 2, Millis: 6000},
			{Action: serverRestarts, Host: 1, Millis: 2000, Resets: true},
		},
		"retransmitted SYNs renew no slot": {
			{AfterMillis: 1, Action: dials, Host: 2, Count: 4, Chosen: 1, Millis: 300, DeafMillis: forever},
		},
		"a half-closed connection counts after a router's restart": {
			{Action: dials, Host: 1, Count: 1, Chosen: 1, Millis: 15000},
			{AfterMillis: 100, Action: halfCloses},
			{AfterMillis: 100, Action: routerRestarts, Host: 1},
			{AfterMillis: 100, Action: dials, Host: 1, Count: 1, Chosen: 1, Millis: 300},
		},
		"a reset frees the slot of a handshake on reused ports": {
			{Action: dials, Host: 1, Count: 1, Millis: 15000},
			{AfterMillis: 100, Action: reusesPort, Resets: true, Millis: 300},
			{Action: givesUp},
			{AfterMillis: 100, Action: dials, Host: 1, Count: 1, Millis: 300},
		},
		"a SYN that a restart has lost waits in no queue": {
			{Action: dials, Count: 3, Millis: 15000},
			{AfterMillis: 3600, Action: dials, Host: 1, Count: 1, Millis: 15000, Chosen: 1, Stack: 2},
			{AfterMillis: 4701, Action: drains},
			{AfterMillis: 3110, Action: routerRestarts, Millis: 2000},
			{Action: drains},
		},
		"the end of a drain wakes the queue": {
			{Action: drains, Host: 1},
			{Action: dials, Host: 2, Count: 3, Millis: 300},
			{AfterMillis: 100, Action: drains, Host: 1},
		},
		"a redispatch does not slow the queue down": {
			{Action: limitChanges, Host: 0, Count: 4},
			{Action: limitChanges, Host: 2, Count: 4},
			{Action: dials, Count: 1, Chosen: 1, Millis: 6000, Stack: 2, LinkMillis: 1, IPv6: true, DeafMillis: 3500},
			{Action: dials, Host: 1, Count: 5, Millis: 20, Stack: 1, LinkMillis: 5, IPv6: true, DeafMillis: 3500},
			{AfterMillis: 1101, Action: serverRestarts, Host: 1, Millis: 50},
			{Action: drains, Host: 2},
			{AfterMillis: 3630, Action: drains, Host: 0},
			{Action: dials, Host: 1, Count: 1, Chosen: 2, Millis: 15000},
		},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			playSlotHistory(t, slotSetup{Limits: [...]int{1, 1, 1}, Mode: dpr.L2}, events, new(slotCoverage))
		})
	}

	playWith := func(name string, limits, linkMillis [numSlotHosts]int, events ...slotEvent) {
		bubble.Run(t, name, func(t *testing.T) {
			playSlotHistory(t, slotSetup{Limits: limits, LinkMillis: linkMillis, Mode: dpr.Tunnel}, events, new(slotCoverage))
		})
	}
	playWith("a connection that was closed before a restart holds no slot", [...]int{2, 2, 1}, [...]int{3, 6, 2},
		slotEvent{Action: dials, Host: 2, Count: 1, Chosen: 1, Millis: 20, LinkMillis: 15},
		slotEvent{AfterMillis: 101, Action: routerRestarts, Host: 1, Millis: 50},
		slotEvent{AfterMillis: 1, Action: dials, Host: 2, Count: 2, Chosen: 1, Millis: 2000, Stack: 2})
	playWith("a reset frees the slot of an inherited connection", [...]int{1, 1, 1}, [...]int{1, 1, 1},
		slotEvent{Action: dials, Host: 1, Count: 1, Millis: 15000},
		slotEvent{AfterMillis: 100, Action: routerRestarts},
		slotEvent{AfterMillis: 3600, Action: resets},
		slotEvent{AfterMillis: 3600, Action: dials, Host: 1, Count: 1, Millis: 300})
	playWith("reused ports keep the slot of an inherited connection", [...]int{2, 1, 1}, [...]int{1, 1, 1},
		slotEvent{Action: dials, Host: 1, Count: 2, Millis: 15000},
		slotEvent{AfterMillis: 100, Action: routerRestarts},
		slotEvent{AfterMillis: 3600, Action: limitChanges, Count: 1},
		slotEvent{Action: reusesPort, Resets: true, Millis: 20})
	playWith("a handshake stays unchecked when its server restarts, too", [...]int{3, 2, 3}, [...]int{13, 11, 1},
		slotEvent{AfterMillis: 1100, Action: dials, Count: 4, Chosen: 2, Millis: 6000, Stack: 1, LinkMillis: 14, DeafMillis: 3500},
		slotEvent{AfterMillis: 400, Action: routerRestarts},
		slotEvent{AfterMillis: 4006, Action: serverRestarts})
	playWith("a late segment of an ended connection may pass for a blocked ACK", [...]int{1, 1, 1}, [...]int{1, 1, 1},
		slotEvent{Action: dials, Host: 1, Count: 1, Millis: 20},
		slotEvent{AfterMillis: 10, Action: goesDeaf, DeafMillis: forever},
		slotEvent{Action: halfCloses},
		slotEvent{AfterMillis: 5, Action: serverRestarts, Resets: true},
		slotEvent{AfterMillis: 5, Action: routerRestarts},
		slotEvent{AfterMillis: 5, Action: dials, Count: 1, Millis: 2000},
		slotEvent{AfterMillis: 2500, Action: dials, Host: 2, Count: 1, Millis: 20})
	playWith("a lost SYN does not slow the queue down", [...]int{1, 1, 3}, [...]int{1, 1, 1},
		slotEvent{Action: dials, Count: 1, Millis: 15000},
		slotEvent{Action: dials, Host: 1, Count: 1, Chosen: 1, Millis: 15000},
		slotEvent{Action: dials, Host: 2, Count: 3, Chosen: 2, Millis: 2000},
		slotEvent{AfterMillis: 100, Action: routerRestarts, Millis: 700},
		slotEvent{Action: dials, Host: 2, Count: 3, Chosen: 1, Millis: 2000, Stack: 2})
	playWith("an earlier connection may use up the last SYN", [...]int{1, 1, 1}, [...]int{1, 1, 1},
		slotEvent{Action: dials, Host: 1, Count: 1, Millis: 100_000},
		slotEvent{AfterMillis: 100, Action: goesDeaf, DeafMillis: forever},
		slotEvent{Action: reusesPort, Millis: 20, Stack: 2, DeafMillis: 30_000},
		slotEvent{AfterMillis: 30_000, Action: limitChanges, Count: 1})
	playWith("the wait begins anew after a lost SYN", [...]int{4, 2, 3}, [...]int{5, 20, 1},
		slotEvent{AfterMillis: 1, Action: drains},
		slotEvent{AfterMillis: 3600, Action: dials, Count: 4, Chosen: 1, Millis: 15000, Stack: 2, LinkMillis: 2},
		slotEvent{AfterMillis: 1, Action: drains, Host: 2},
		slotEvent{AfterMillis: 7305, Action: routerRestarts, Host: 2, Millis: 2000},
		slotEvent{AfterMillis: 1511, Action: dials, Count: 5, Millis: 15000, Stack: 1, LinkMillis: 1},
		slotEvent{Action: drains, Host: 2})
	playWith("a queue may fill other hosts first", [...]int{3, 3, 4}, [...]int{7, 7, 6},
		slotEvent{AfterMillis: 3600, Action: dials, Host: 2, Count: 2, Chosen: 1, Millis: 2000, Stack: 2, LinkMillis: 9},
		slotEvent{AfterMillis: 100, Action: dials, Count: 7, Chosen: 2, Millis: 300, Stack: 2, LinkMillis: 2, DeafMillis: 3500},
		slotEvent{AfterMillis: 100, Action: dials, Host: 2, Count: 6, Chosen: 2, Millis: 6000, Stack: 2, LinkMillis: 8, IPv6: true})
	playWith("a queue retries a peer whose SYN-ACKs were lost", [...]int{4, 4, 1}, [...]int{18, 2, 9},
		slotEvent{AfterMillis: 5, Action: dials, Host: 2, Count: 2, Chosen: 1, Millis: 2000, LinkMillis: 10, DeafMillis: 3500},
		slotEvent{AfterMillis: 4005, Action: dials, Host: 2, Count: 5, Millis: 15000, Stack: 1, LinkMillis: 3, IPv6: true})
}

func playSlotHistory(t modelT, setup slotSetup, events []slotEvent, seen *slotCoverage) {
	w := newSlotWorld(t, setup, seen)
	defer w.close()
	for _, e := range events {
		w.play(e)
	}
	w.settle()
	w.checkEnd()
}

// Each host has more clients than the cluster has slots, and each client dials again when it has been served.
//
// Limit: the shares are fair only if connections last many round trips. A reservation does not keep other peers from its
// slot, and a near peer's queue goes on sending until it is refused.
func TestSlotModelWithCrowd(t *testing.T) {
	var seen slotCoverage
	checkSeeded(t, skip.Size(5, 25), func(t *rapid.T) {
		setup := rapid.Custom(drawSetup).Draw(t, "setup")
		draining := rapid.SliceOfNDistinct(anyHost, 0, numSlotHosts-1, rapid.ID).Draw(t, "draining")
		dial := slotEvent{Millis: rapid.SampledFrom([]int{300, 500}).Draw(t, "work"), IPv6: rapid.Bool().Draw(t, "IPv6")}
		rapid.SyncTest(t, func(t *rapid.T) { playCrowd(t, setup, draining, dial, &seen) })
	})
	require.NotZero(t, seen.redirected)
	require.NotZero(t, seen.queued)
}

func playCrowd(t modelT, setup slotSetup, draining []int, dial slotEvent, seen *slotCoverage) {
	const clientsPerHost, enough = 16, 150
	w := newSlotWorld(t, setup, seen)
	defer w.close()
	for _, index := range draining {
		w.toggleDrain(w.hosts[index])
	}
	var served [numSlotHosts]int
	total := 0
	var dialAgain func(entry int)
	dialAgain = func(entry int) {
		dial.Host = entry
		dial.Chosen = len(w.clients) % numSlotHosts
		c := w.dial(dial, nil)
		c.work = c.work/2 + millis(w.chance.IntN(dial.Millis))
		c.onEnd = func() {
			if c.state == clientServed {
				served[entry]++
			}
			total++
			dialAgain(entry)
		}
	}
	for i := range clientsPerHost * numSlotHosts {
		dialAgain(i % numSlotHosts)
	}
	for total < enough {
		w.run(10 * time.Millisecond)
	}
	w.checkShares(served, millis(dial.Millis))
}

func checkSeeded(t *testing.T, checks int, property func(*rapid.T)) {
	seeded.Rapid(t, checks)
	rapid.Check(t, func(rt *rapid.T) {
		cryptotest.SetGlobalRandom(t, 1) // for the secrets of the flow tables
		property(rt)
	})
}
