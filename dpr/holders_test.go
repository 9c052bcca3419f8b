package dpr_test

import (
	"errors"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/expiry"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// Find implements expiry.Finder.
func (s *fakeSteering) Find(inner []dpr.FlowKey, _ bool) (findings []expiry.Finding, _ error) {
	s.checked += len(inner)
	if s.broken {
		return nil, errors.New("no sockets")
	}
	states, _ := s.SocketStates(inner)
	for i, state := range states {
		found := expiry.FindingOf(state)
		if presence, isSet := s.presence[inner[i]]; isSet {
			found.Presence = presence
		}
		findings = append(findings, found)
	}
	return findings, nil
}

// eachHolder runs a test on a connection that has long held the only slot, for this host's clients and for a peer's.
func eachHolder(t *testing.T, test func(t *testing.T, c *connection)) {
	for _, r := range []route{direct, viaL2} {
		for i, from := range []netip.AddrPort{client, client6} {
			t.Run(fmt.Sprintf("%s, IPv%d", r.name, 4+2*i), func(t *testing.T) {
				x := newSteeredFixture(t)
				x.constrainWeb(control.Constraints{MaxConnections: 1})
				c := x.dial(r, from)
				x.fromNetwork(dprtest.TCP(c.inner.Frontend, c.inner.Client, dprtest.Options{Flags: syn | ack, Seq: c.ack, Ack: c.seq}))
				c.ack++
				c.offerACK(c.ack)
				c.setSocket(control.SocketOpen)
				x.wait(5 * time.Second)
				require.Equal(t, 1, c.heldSlots())
				test(t, c)
			})
		}
	}
}

func (x *natFixture) heldSlots() int { return x.Control().SlotUsage("web", x.now).Connections }

func (c *connection) setPresence(p expiry.Presence) {
	c.kernel.presence = map[dpr.FlowKey]expiry.Presence{c.inner: p}
}

// waitBehind lets another client, which comes by the same route, find no slot and wait for some time.
func (c *connection) waitBehind(d time.Duration) {
	other := withPort(c.outer.Client, 1+int(c.now.Unix()%1000))
	c.choose("self")
	p := c.inject(dprtest.TCP(other, c.outer.Frontend, dprtest.Options{Flags: syn, Seq: 7}))
	require.NotEqual(c.t, dpr.ToStack, p.Verdict)
	c.wait(d)
}

func TestLookupFreesOnlyTheSlot(t *testing.T) {
	for name, want := range map[string]struct {
		socket   control.SocketState
		presence expiry.Presence
		held     int
	}{
		"open":                      {control.SocketOpen, expiry.Present, 1},
		"unseen":                    {control.SocketUnknown, expiry.Unseen, 1},
		"closed behind unread data": {control.SocketOpen, expiry.Closed, 0},
		"forgotten behind NAT":      {control.SocketUnknown, expiry.Missing, 0},
	} {
		t.Run(name, func(t *testing.T) {
			eachHolder(t, func(t *testing.T, c *connection) {
				c.setSocket(want.socket)
				c.setPresence(want.presence)
				c.waitBehind(time.Second)
				require.Equal(t, want.held, c.heldSlots())

				c.wait(10 * time.Minute)
				require.Equal(t, want.held, c.heldSlots(), "after the regular lookups")
				require.EqualValues(t, 1, c.Control().Load.Service("web").Serving.Load(), "a drain waits for it")
			})
		})
	}
}

func TestFailedLookupFreesNoSlot(t *testing.T) {
	eachHolder(t, func(t *testing.T, c *connection) {
		c.setPresence(expiry.Closed)
		c.kernel.broken = true
		c.waitBehind(3 * time.Second)
		require.Equal(t, 1, c.heldSlots())
		c.kernel.broken = false
		c.wait(time.Second)
		require.Zero(t, c.heldSlots(), "the control")
	})
}

func TestHoldersAreCheckedOnlyWhileClientsWait(t *testing.T) {
	eachHolder(t, func(t *testing.T, c *connection) {
		c.wait(time.Minute)
		require.Zero(t, c.kernel.checked)
		c.waitBehind(0)
		for range 20 {
			c.advance(time.Second / 4)
		}
		require.Equal(t, 5, c.kernel.checked)
		c.wait(10 * time.Second)
		c.kernel.checked = 0
		c.wait(time.Minute)
		require.Zero(t, c.kernel.checked)
	})
}

func TestMissingConnectionCountsAgain(t *testing.T) {
	eachHolder(t, func(t *testing.T, c *connection) {
		c.setSocket(control.SocketUnknown)
		c.setPresence(expiry.Missing)
		c.waitBehind(time.Second)
		require.Zero(t, c.heldSlots())
		c.setSocket(control.SocketOpen)
		c.setPresence(expiry.Present)
		c.wait(15 * time.Second)
		require.Equal(t, 1, c.heldSlots())
	})
}

// The client goes on at a server that is full by then. Only a connection that was missing takes a slot again.
func TestFreedConnectionGoesOn(t *testing.T) {
	for presence, held := range map[expiry.Presence]int{expiry.Closed: 1, expiry.Missing: 2} {
		eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
			c := plan(0).open()
			c.wait(5 * time.Second)
			c.setPresence(presence)
			c.waitBehind(time.Second)
			plan(2000).open()
			c.exchange()
			require.Equal(t, held, c.heldSlots())
			c.close()
			require.Equal(t, 1, c.heldSlots())
		})
	}
}

func TestCheckOfManyHoldersTakesTurns(t *testing.T) {
	const limit = expiry.MaxSlotLookups * 5 / 4
	x := newNATFixture(t, dpr.Config{MaxFlows: 2 * limit}, true)
	x.constrainWeb(control.Constraints{MaxConnections: limit})
	x.kernel.presence = map[dpr.FlowKey]expiry.Presence{}

	for i := range limit {
		c := x.plan(viaL2, withPort(client, -i)).open()
		x.kernel.presence[c.inner] = expiry.Closed
	}
	x.plan(viaL2, withPort(client, 1)).requireFull()
	x.wait(time.Second)
	require.InDelta(t, expiry.MaxSlotLookups/2, x.kernel.checked, expiry.MaxSlotLookups/2)
	require.Positive(t, x.heldSlots())
	x.wait(time.Second) // The peer is not invited, since nobody calls TakeDeferred.
	require.Zero(t, x.heldSlots())
}

// The router does not know the sequence numbers of an inherited connection, so only its socket tells a forged reset.
func TestForgedResetsCostOneLookupEachTick(t *testing.T) {
	x := newNATFixture(t, dpr.Config{}, true)
	x.constrainWeb(control.Constraints{MaxConnections: 100})
	c := x.plan(viaL2, client)
	c.inner = dpr.FlowKey{Client: client, Frontend: vip}
	require.True(t, x.AddFlow(dpr.Flow{Proto: dpr.TCP, FlowKey: c.outer, Inner: c.inner, State: flowstate.Established}, x.now))
	c.setSocket(control.SocketOpen)
	x.wait(3 * time.Second)

	x.kernel.lookedUp = 0
	for i := range uint32(100) {
		c.inject(dprtest.TCP(c.outer.Client, c.outer.Frontend, dprtest.Options{Flags: rst, Seq: i << 20}))
	}
	x.advance(time.Second / 4)
	require.Equal(t, 1, x.kernel.lookedUp)
	require.Equal(t, 1, x.heldSlots())
}
