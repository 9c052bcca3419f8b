package dpr_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/expiry"
	"github.com/carom-dpr/carom/internal/flow/slots"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb"
)

// This file goes through the events of package slots, for the flows of an engine without an Offload.

func (b *fixture) slotUsage() control.SlotUsage { return b.Control().SlotUsage("web", b.now) }

// resendSYN retransmits the SYN of a half-open connection.
func (c *connection) resendSYN() {
	c.t.Helper()
	c.request(dprtest.Options{Flags: syn, Seq: c.seq - 1})
}

// refuse answers the SYN as a kernel does whose server does not listen.
func (c *connection) refuse() {
	c.fromNetwork(dprtest.TCP(c.inner.Frontend, c.inner.Client, dprtest.Options{Flags: rstAck, Ack: c.seq}))
}

func TestSYNThatARestartingServerHasRefusedNeedsASlotAgain(t *testing.T) {
	eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
		refused := plan(0)
		refused.sendSYN()
		refused.refuse()
		other := plan(1).open()
		plan(0).requireFull()
		other.close()
		plan(0).halfOpen()
		require.Equal(t, control.SlotUsage{HalfOpen: 1}, other.slotUsage())
	})
}

func TestReusedPortNeedsASlot(t *testing.T) {
	for name, end := range map[string]func(c *connection){
		"after the client's reset": func(c *connection) { c.client(rst, 0) },
		"after the server's reset": func(c *connection) { c.server(rstAck, 0) },
		"with the last ACK lost":   func(c *connection) { c.client(finAck, 0); c.server(finAck, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
				c := plan(0).open()
				end(c)
				other := plan(1).open()
				c.seq += 500 // Header prediction would accept the next ACK.
				c.ack += 1 << 28
				c.requireFull()

				other.close()
				c.halfOpen()
				c.resendSYN()
				c.now = c.now.Add(slots.Lifetime * slots.Tick)
				other = plan(2).open()
				require.Equal(t, dpr.Drop, c.offerACK(c.ack), "the server would have two connections")
				other.close()
				require.Equal(t, dpr.ToStack, c.offerACK(c.ack))
				require.Equal(t, control.SlotUsage{Connections: 1}, c.slotUsage())
			})
		})
	}
}

func TestRetransmittedSYNRenewsNoSlot(t *testing.T) {
	// A server whose backlog is full answers with a SYN cookie, and has no socket.
	for name, socket := range map[string]control.SocketState{"with a socket": control.SocketOpening, "with a SYN cookie": control.SocketGone} {
		t.Run(name, func(t *testing.T) {
			eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
				deaf := plan(0).halfOpen()
				deaf.setSocket(socket)
				for range slots.Lifetime {
					require.Equal(t, control.SlotUsage{HalfOpen: 1}, deaf.slotUsage())
					deaf.advance(slots.Tick)
					deaf.resendSYN()
				}
				require.Zero(t, deaf.slotUsage())
				plan(1).open()
				deaf.resendSYN()
				require.Equal(t, dpr.Drop, deaf.offerACK(deaf.ack))
				require.Equal(t, control.SlotUsage{Connections: 1, Claimed: 1}, deaf.slotUsage())
			})
		})
	}
}

func TestStrayACKNeitherTakesASlotNorEndsTheCheck(t *testing.T) {
	eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
		late := plan(0).halfOpen()
		late.advance(slots.Lifetime * slots.Tick)
		require.Equal(t, dpr.ToStack, late.offerACK(77))
		require.Zero(t, late.slotUsage())
		late.reply(dprtest.Options{Flags: rst, Seq: 77})
		plan(1).open()
		require.Equal(t, dpr.Drop, late.offerACK(late.ack))
	})
}

func TestConnectionRegainsItsSlotAfterAForgedReset(t *testing.T) {
	for name, show := range map[string]func(c *connection){
		"by the client's data": func(c *connection) { c.client(ack, 10) },
		"by the server's data": func(c *connection) { c.wait(time.Second); c.server(ack, 10) }, // once it is not predicted
		"by a lookup":          func(c *connection) { c.wait(6 * time.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
				c := plan(0).open()
				c.request(dprtest.Options{Flags: rst, Seq: c.seq + 1})
				plan(1).open()
				show(c)
				require.Equal(t, control.SlotUsage{Connections: 2}, c.slotUsage())
			})
		})
	}
}

// The server ignores the SYN, or answers it with a challenge ACK, so no handshake follows.
func TestStraySYNStallsNoConnectionThatHoldsNoSlot(t *testing.T) {
	for name, free := range map[string]func(c *connection){
		"after the server's FIN": func(c *connection) { c.server(finAck, 0) },
		"after a forged reset":   func(c *connection) { c.request(dprtest.Options{Flags: rst, Seq: c.seq + 1}) },
		"after a lookup": func(c *connection) {
			c.wait(5 * time.Second)
			c.setPresence(expiry.Closed)
			c.waitBehind(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
				c := plan(0).open()
				c.exchange()
				free(c)
				require.Zero(t, c.heldSlots())
				c.request(dprtest.Options{Flags: syn, Seq: 77})
				c.now = c.now.Add(slots.Lifetime * slots.Tick)
				plan(2000).open()
				c.client(ack, 10)
			})
		})
	}
}

// eachEngine runs a test with and without a Steering, for both address families.
func eachEngine(t *testing.T, test func(t *testing.T, x *natFixture, from netip.AddrPort)) {
	for i, from := range []netip.AddrPort{client, client6} {
		for _, steered := range []bool{false, true} {
			t.Run(fmt.Sprintf("IPv%d, steered %v", 4+2*i, steered), func(t *testing.T) {
				test(t, newNATFixture(t, dpr.Config{}, steered), from)
			})
		}
	}
}

// dialHere sends the SYN of one of this host's own clients, and returns its verdict.
func (c *connection) dialHere() dpr.Verdict {
	c.choose("self")
	c.inner = c.outer
	return c.inject(dprtest.TCP(c.outer.Client, c.outer.Frontend, dprtest.Options{Flags: syn, Seq: c.seq - 1})).Verdict
}

// acceptHere completes a handshake after dialHere, and returns the verdict of its ACK.
func (c *connection) acceptHere() dpr.Verdict {
	c.fromNetwork(dprtest.TCP(c.outer.Frontend, c.outer.Client, dprtest.Options{Flags: syn | ack, Seq: c.ack - 1, Ack: c.seq}))
	c.setSocket(control.SocketOpen)
	return c.offerACK(c.ack)
}

func TestOwnClientThatWasRefusedWaitsInTheQueue(t *testing.T) {
	eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
		x.constrainWeb(control.Constraints{MaxConnections: 1})
		refused := x.plan(direct, from)
		require.Equal(t, dpr.ToStack, refused.dialHere())
		refused.refuse()
		x.plan(viaL2, withPort(from, 1)).open()
		require.Equal(t, dpr.ToEngine, refused.dialHere())
		require.Equal(t, 1, x.Stats().Services["web"].Queued)
	})
}

func TestSYNTakesNoSlotFromAHalfClosedConnection(t *testing.T) {
	eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
		x.constrainWeb(control.Constraints{MaxConnections: 1})
		c := x.plan(direct, from)
		c.dialHere()
		c.acceptHere()
		c.client(finAck, 0)
		c.seq = farNumber
		c.dialHere()
		require.Equal(t, control.SlotUsage{Connections: 1}, x.slotUsage())
	})
}

func TestDirectClientCountsOnlyWhileItIsConnected(t *testing.T) {
	eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
		x.constrainWeb(control.Constraints{MaxConnections: 1, Direct: []netip.Prefix{netip.PrefixFrom(from.Addr(), from.Addr().BitLen())}})
		monitor := x.plan(direct, from)
		require.Equal(t, dpr.ToStack, monitor.dialHere())
		require.Zero(t, x.slotUsage())
		x.plan(viaL2, netip.AddrPortFrom(from.Addr().Next(), 1)).open()
		require.Equal(t, dpr.ToStack, monitor.acceptHere())
		require.Equal(t, control.SlotUsage{Connections: 2}, x.slotUsage())
		require.Len(t, x.kernel.claims, map[bool]int{true: 1}[x.isSteered], "only the redirected connection needs the router")
	})
}

func TestNewLimitCountsTheConnectionsBeforeIt(t *testing.T) {
	eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
		x.plan(viaL2, from).open().client(finAck, 0)
		own := x.plan(direct, withPort(from, 1))
		own.dialHere()
		own.setSocket(control.SocketOpen)
		if !x.isSteered { // A Steering shows the engine neither the SYN-ACK nor the ACK.
			own.acceptHere()
		}
		x.constrainWeb(control.Constraints{MaxConnections: 2})
		for range 5 {
			x.plan(viaL2, withPort(from, 2)).requireFull()
			x.advance(time.Second)
		}
		x.constrainWeb(control.Constraints{MaxConnections: 3})
		x.plan(viaL2, withPort(from, 2)).open()
		require.Equal(t, control.SlotUsage{Connections: 3}, x.slotUsage())
	})
}

func TestInheritedFlowsHoldSlotsUntilTheyAreRemoved(t *testing.T) {
	eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
		x.constrainWeb(control.Constraints{MaxConnections: 1})
		var flows []dpr.Flow
		for i, state := range []flowstate.State{flowstate.Embryonic, flowstate.Unconfirmed, flowstate.Established, flowstate.Closing, flowstate.Closed} {
			flows = append(flows, dpr.Flow{Proto: dpr.TCP, FlowKey: x.plan(direct, withPort(from, i)).outer, State: state})
		}
		for range 2 {
			for _, f := range flows {
				require.True(t, x.AddFlow(f, x.now))
			}
			require.Equal(t, control.SlotUsage{Connections: 3}, x.slotUsage())
		}
		require.Equal(t, dpr.Drop, x.plan(direct, from).offerACK(1))
		for _, f := range flows {
			x.ForgetFlow(f)
		}
		require.Zero(t, x.slotUsage())
	})
}

func TestSYNThatGetsNoEntryKeepsNoSlot(t *testing.T) {
	x := newNATFixture(t, dpr.Config{}, true)
	x.constrainWeb(control.Constraints{MaxConnections: 1})
	x.kernel.full = true
	c := x.plan(viaL2, client)
	require.Equal(t, dpr.Drop, c.inject(dprtest.TCP(c.outer.Client, c.outer.Frontend, dprtest.Options{Flags: syn})).Verdict)
	require.Zero(t, x.slotUsage())
}

func TestLapsedSlotInvitesAtOnce(t *testing.T) {
	eachLimitedHost(t, 1, func(t *testing.T, plan func(int) *connection) {
		deaf := plan(0).halfOpen()
		plan(1).requireFull()
		deaf.now = deaf.now.Add(slots.Tick)
		require.Empty(t, deaf.takeDeferred())
		deaf.now = deaf.now.Add(slots.Tick)
		require.Len(t, deaf.takeDeferred(), 1)
	})
}

func TestInvitationReservesOneSlotForARoundTrip(t *testing.T) {
	const roundTrip = 20 * time.Millisecond
	// invite leaves the host with two free slots, to one of which it has just invited h2.
	invite := func(t *testing.T, x *natFixture, from netip.AddrPort) {
		peers := natPeers()
		peers[0].RoundTrip = roundTrip
		require.NoError(t, x.Control().SetPeers(peers))
		x.constrainWeb(control.Constraints{MaxConnections: 2})
		first := x.plan(viaL2, from).open()
		second := x.plan(viaL2, withPort(from, 1)).open()
		x.plan(viaL2, withPort(from, 2)).requireFull()
		first.close()
		second.close()
		x.now = x.now.Add(time.Millisecond)
		x.requireForward(x.only(x.takeDeferred()), "h2")
		require.Equal(t, control.SlotUsage{Reserved: 1}, x.slotUsage())

		require.Equal(t, dpr.ToStack, x.plan(direct, withPort(from, 3)).dialHere())
		require.Equal(t, dpr.ToEngine, x.plan(direct, withPort(from, 4)).dialHere())
		x.now = x.now.Add(roundTrip)
		require.Empty(t, x.takeDeferred())
	}
	t.Run("the peer uses it", func(t *testing.T) {
		eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
			invite(t, x, from)
			x.plan(viaL2, withPort(from, 2)).open()
			require.Equal(t, control.SlotUsage{Connections: 1, HalfOpen: 1}, x.slotUsage())
		})
	})
	t.Run("the peer does not", func(t *testing.T) {
		eachEngine(t, func(t *testing.T, x *natFixture, from netip.AddrPort) {
			invite(t, x, from)
			x.now = x.now.Add(2 * time.Millisecond)
			require.Equal(t, dpr.ToStack, x.only(x.takeDeferred()).Verdict)
			require.Equal(t, control.SlotUsage{HalfOpen: 2}, x.slotUsage())
		})
	})
}

func TestEndOfADrainWakesTheQueue(t *testing.T) {
	eachFamily(t, func(t *testing.T, h handshake) {
		c := newBurst(h, 2, control.Constraints{})
		c.setFlags(map[string]lb.Flags{"h3": lb.Draining})
		c.room["h3"] = 1
		c.dialEach(1)
		c.run(10 * time.Millisecond)
		require.Empty(t, c.served)
		c.setFlags(nil)
		c.run(2 * time.Millisecond)
		require.Equal(t, []string{"0 at h3"}, c.served)
	})
}

func TestRouterAdmitsNoBatchOfOverbookedSYNsBeforeItReadsTheirACKs(t *testing.T) {
	eachLimitedHost(t, 2, func(t *testing.T, plan func(int) *connection) {
		plan(0).halfOpen()
		x := plan(1).halfOpen().natFixture
		x.PretendRouter()
		x.now = x.now.Add(2 * slots.Tick) // Eight more SYNs fit.
		plan(2).halfOpen()
		plan(3).halfOpen()
		plan(4).requireFull()
		x.now = x.now.Add(4 * time.Millisecond)
		require.Empty(t, x.takeDeferred())
		x.now = x.now.Add(time.Millisecond)
		require.Len(t, x.takeDeferred(), 1)
		plan(4).halfOpen()
	})
}
