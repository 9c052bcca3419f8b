package dpr_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

func TestQueueSkipsASilentClientUntilItsNextSYN(t *testing.T) {
	eachFamily(t, func(t *testing.T, h handshake) {
		c := newBurst(h, 1, control.Constraints{})
		oldWindows := seconds(3, 6)
		for i, pauses := range [][]time.Duration{oldWindows, nil, doublingPauses, doublingPauses, nil} {
			c.pauses = pauses
			c.dial(i)
			c.run(time.Millisecond)
		}
		c.run(2 * time.Second)
		c.free("h2", 1)
		c.run(5 * time.Millisecond)
		require.Equal(t, []string{"2 at h2"}, c.served)

		c.run(time.Second)
		c.free("h2", 3)
		c.run(5 * time.Millisecond)
		require.Equal(t, []string{"2 at h2", "0 at h2", "3 at h2"}, c.served, "a client keeps its position")

		c.sendSYN(1)
		c.run(time.Millisecond)
		require.Equal(t, "1 at h2", c.served[3], "its SYN wakes the queue")
	})
}

func TestLoneClientWhoseSYNIsLostGetsAFreeSlotAtOnce(t *testing.T) {
	for name, lost := range map[string]struct {
		pauses []time.Duration
		freeAt time.Duration
	}{
		"the second": {seconds(3, 4), 1500 * time.Millisecond},
		"the third":  {seconds(1, 6), 3700 * time.Millisecond},
		"the fourth": {seconds(1, 2, 12), 8 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			c := newBurst(handshake{newFixture(t, dpr.Config{}), client, vip}, 1, control.Constraints{})
			c.pauses = lost.pauses
			c.dial(0)
			c.run(lost.freeAt)
			c.free("h2", 1)
			c.run(5 * time.Millisecond)
			require.Equal(t, []string{"0 at h2"}, c.served)
		})
	}
}

func TestSilentClientsAreNotRefusedWhileSlotsAreFree(t *testing.T) {
	// silence leaves three clients waiting, whose fourth SYNs were lost.
	silence := func(h handshake) *burst {
		c := newBurst(h, 1, control.Constraints{})
		c.pauses = seconds(1, 2, 12)
		c.dialEach(3)
		c.run(8 * time.Second)
		return c
	}
	t.Run("nobody else waits", func(t *testing.T) {
		eachFamily(t, func(t *testing.T, h handshake) {
			c := silence(h)
			c.free("h2", 1)
			c.fromNetwork(tcpFrom(withPort(c.from, -1), rst, 1001, 0))
			c.run(3 * time.Second)
			require.Equal(t, []string{"0 at h1", "1 at h2"}, c.served)
			require.Equal(t, []int{2}, c.refused)
		})
	})
	t.Run("an audible client comes first", func(t *testing.T) {
		eachFamily(t, func(t *testing.T, h handshake) {
			c := silence(h)
			c.run(1500 * time.Millisecond)
			c.dial(3)
			c.free("h2", 2)
			c.run(time.Second)
			require.Equal(t, []string{"3 at h2", "0 at h2"}, c.served)
		})
	})
}

func TestQueueNeverSkipsAClientThatRetransmits(t *testing.T) {
	for name, pauses := range map[string][]time.Duration{
		"doubling":      doublingPauses,
		"linear":        linearPauses,
		"late timers":   seconds(1.1, 2.2, 4.4, 8.8),
		"a short start": seconds(0.3, 0.6, 1.2, 2.4, 4.8, 9.6),
	} {
		t.Run(name, func(t *testing.T) {
			c := newBurst(handshake{newFixture(t, dpr.Config{}), client, vip}, 1, control.Constraints{})
			c.pauses = pauses
			const clients = 99
			c.dialEach(clients)
			for i := range clients {
				c.run(98 * time.Millisecond)
				c.free("h2", 1)
				c.run(2 * time.Millisecond)
				require.Len(t, c.served, i+1)
				require.NotContains(t, c.nextSYN, i)
			}
		})
	}
}

func TestQueueHearsAClientWhoseSYNIsAtAPeer(t *testing.T) {
	for name, wait := range map[string]time.Duration{"before it has waited": 0, "at its turn": 990 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			h := handshake{newFixture(t, dpr.Config{}), client, vip}
			c := newBurst(h, 1, control.Constraints{})
			if wait > 0 {
				c.dial(0)
				c.run(wait)
				c.silent = "h2"
				c.free("h2", 0)
			} else {
				c.silent = "h2"
				c.dial(0)
			}
			c.run(1010*time.Millisecond - wait)
			c.silent = ""
			c.deliver(c.fromPeer("h2", refusalOf(h.flowKey(), 1000, fullUrgent)))
			c.run(time.Second)
			c.free("h2", 1)
			c.run(5 * time.Millisecond)
			require.Equal(t, []string{"0 at h2"}, c.served)
		})
	}
}

func TestSilentClientsKeepNobodyWaiting(t *testing.T) {
	eachFamily(t, func(t *testing.T, h handshake) {
		c := newBurst(h, 1, control.Constraints{})
		c.pauses = nil
		last := 0
		for ; len(c.refused) == 0; last++ {
			c.dial(last)
		}
		c.refused = nil
		c.run(2 * time.Second)

		c.dial(last)
		require.Empty(t, c.refused, "a silent client gives up its room in a full queue")
		require.Equal(t, 1024, c.Stats().Services["web"].Queued)
		c.free("h2", 2)
		c.run(5 * time.Millisecond)
		require.Len(t, c.served, 1)

		c.dial(last + 1)
		require.Len(t, c.served, 2, "a new client does not queue behind silent ones")
		c.run(8 * time.Second)
		require.Zero(t, c.Stats().Services["web"].Queued)
	})
}

// A client takes the age of an echoed timestamp for the round-trip time.
func TestSavedSYNLosesAStaleTimestamp(t *testing.T) {
	timestamp := []byte{8, 10, 0xca, 0xfe, 0xba, 0xbe, 0, 0, 0, 0}
	synOf := func(h handshake) []byte {
		return dprtest.TCP(h.from, h.to, dprtest.Options{Flags: syn, Seq: 1000, TCPOptions: timestamp})
	}
	hasTimestamp := func(t *testing.T, sent []dpr.Packet) bool {
		require.Len(t, sent, 1)
		require.NoError(t, dprtest.Check(sent[0].Bytes()))
		return bytes.Contains(sent[0].Bytes(), timestamp[:2])
	}
	for wait, keeps := range map[time.Duration]bool{900 * time.Millisecond: true, 1100 * time.Millisecond: false} {
		t.Run("after a wait of "+wait.String(), func(t *testing.T) {
			eachFamily(t, func(t *testing.T, h handshake) {
				c := newBurst(h, 1, control.Constraints{})
				c.deliver(c.fromNetwork(synOf(h)))
				c.run(wait)
				c.free("h2", 1)
				require.Equal(t, keeps, hasTimestamp(t, h.after(time.Millisecond)))
			})
		})
	}
	t.Run("at a silent peer", func(t *testing.T) {
		eachFamily(t, func(t *testing.T, h handshake) {
			h.fromNetwork(synOf(h))
			h.after(time.Second)
			require.True(t, hasTimestamp(t, []dpr.Packet{h.fromNetwork(synOf(h))}), "the client's own SYN keeps it")
			require.False(t, hasTimestamp(t, h.after(50*time.Millisecond)))
		})
	})
}
