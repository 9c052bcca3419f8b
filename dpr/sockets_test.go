package dpr_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

func TestOnlyAnUnseenConnectionEndsAtItsTimeout(t *testing.T) {
	x := newNATFixture(t, dpr.Config{Timeouts: dpr.Timeouts{Established: 10 * time.Minute}}, true)
	seen := x.dial(viaL2, clientPort(1)).accept()
	unseen := x.dial(viaL2, clientPort(2)).accept()
	x.wait(2 * time.Second)
	unseen.setSocket(control.SocketUnknown)
	x.wait(9 * time.Minute)
	require.Equal(t, 2, x.load())
	x.wait(2 * time.Minute)
	require.Equal(t, 1, x.load())
	require.Equal(t, seen.outer.Client, x.onlyFlow().Client)
}

// The connection was open under the last router, so it must not expire like one that may be forged.
func TestUnseenConnectionSurvivesARestart(t *testing.T) {
	x := newSteeredFixture(t)
	flow := dpr.FlowKey{Client: client, Frontend: vip}
	x.kernel.sockets[flow] = control.SocketUnknown
	require.True(t, x.AddFlow(dpr.Flow{Proto: dpr.TCP, FlowKey: flow, State: flowstate.Unconfirmed}, x.now))
	x.wait(time.Hour)
	require.Equal(t, flowstate.Established, x.onlyFlow().State)
	x.requireEmpty(2 * time.Hour)
}

// Connection tracking shows a reset for 10 s. After that, no lookup could end the flow before its timeout.
func TestResetIsLookedUpWhileConntrackShowsIt(t *testing.T) {
	x := newSteeredFixture(t)
	c := x.dial(viaL2, client).accept()
	x.wait(2 * time.Second)
	c.inject(dprtest.TCP(client, c.outer.Frontend, dprtest.Options{Flags: rst, Seq: c.seq}))
	require.Equal(t, flowstate.Closing, x.onlyFlow().State)
	c.setSocket(control.SocketGone)
	x.wait(9 * time.Second)
	c.setSocket(control.SocketUnknown)
	x.requireEmpty(20 * time.Second)
}
