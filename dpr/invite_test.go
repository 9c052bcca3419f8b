package dpr_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/load/price"
)

// reserveRepeatedly lets a distant peer ask for a host's one slot again and again, just before a connection closes. The next
// connection begins as soon as the slot is not reserved. It returns how many invitations there were in the time after the
// first second, and how many of them reserved the slot.
func reserveRepeatedly(t *testing.T, roundTrip, work, total time.Duration) (invited, reserved int) {
	x := newNATFixture(t, dpr.Config{}, true)
	peers := natPeers()
	peers[0].RoundTrip = roundTrip
	require.NoError(t, x.Control().SetPeers(peers))
	x.constrainWeb(control.Constraints{MaxConnections: 1})
	start := x.now.Add(time.Second)
	for i := 1; x.now.Sub(start) < total; i++ {
		c := x.plan(viaL2, withPort(client, i)).open()
		x.now = x.now.Add(work - time.Millisecond)
		x.plan(viaL2, client).requireFull()
		c.close()
		x.now = x.now.Add(time.Millisecond)
		x.requireForward(x.only(x.takeDeferred()), "h2")
		if x.now.After(start) {
			invited++
			reserved += x.slotUsage().Reserved
		}
		if x.slotUsage().Reserved > 0 {
			x.now = x.now.Add(roundTrip)
		}
	}
	return invited, reserved
}

func TestReservationsIdleLittleOfASlotsTime(t *testing.T) {
	const roundTrip, total = 30 * time.Millisecond, 2 * time.Second
	t.Run("with short connections", func(t *testing.T) {
		_, reserved := reserveRepeatedly(t, roundTrip, 5*time.Millisecond, total)
		require.Less(t, time.Duration(reserved)*roundTrip, total/8)
		require.Greater(t, reserved, 3, "the peer must not starve")
	})
	t.Run("with long ones, each invitation reserves", func(t *testing.T) {
		invited, reserved := reserveRepeatedly(t, roundTrip, 500*time.Millisecond, total)
		require.Equal(t, invited, reserved)
	})
	t.Run("and so does each of a near peer", func(t *testing.T) {
		invited, reserved := reserveRepeatedly(t, price.FarRoundTrip, 5*time.Millisecond, total)
		require.Equal(t, invited, reserved)
	})
	t.Run("a very distant peer gets one each second", func(t *testing.T) {
		_, reserved := reserveRepeatedly(t, 300*time.Millisecond, 5*time.Millisecond, total)
		require.GreaterOrEqual(t, reserved, 2)
	})
}
