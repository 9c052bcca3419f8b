package pathmtu

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

// A link silently drops long packets, and later carries them again. The meter notices both.
func TestSilentLink(t *testing.T) {
	lab.Require(t)
	l, err := lab.New(lab.Config{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	here, err := l.AddHost("here", netip.MustParsePrefix("10.0.0.1/24"), netip.MustParsePrefix("fd00::1/64"))
	require.NoError(t, err)
	there, err := l.AddHost("there", netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("fd00::2/64"))
	require.NoError(t, err)
	var m *Meter
	require.NoError(t, here.Do(func() (err error) { m, err = Open(); return err }))
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	m.soon, m.later = 100*time.Millisecond, 200*time.Millisecond

	await := func(to netip.Addr, want int) {
		t.Helper()
		require.Eventually(t, func() bool { return m.MTU(to, 1500) == want }, time.Minute, 10*time.Millisecond)
	}
	for _, to := range []netip.Addr{there.Addr4(), there.Addr6()} {
		require.Equal(t, 1500, m.MTU(to, 1500), "until more is known")
		await(to, 1500)
		require.Equal(t, 1300, m.MTU(to, 1300), "the kernel knows better")
	}
	require.NoError(t, there.SetMTU("eth0", 1400))
	for _, to := range []netip.Addr{there.Addr4(), there.Addr6()} {
		await(to, 1400)
	}
	require.NoError(t, there.SetMTU("eth0", 1500))
	for _, to := range []netip.Addr{there.Addr4(), there.Addr6()} {
		await(to, 1500)
	}
	require.Equal(t, 1500, m.MTU(netip.MustParseAddr("10.0.0.9"), 1500), "nobody is there")
}

func TestRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, to := &Meter{paths: map[netip.Addr]*path{}, soon: time.Second, later: time.Minute}, netip.MustParseAddr("10.0.0.2")
		m.MTU(netip.AddrFrom16(to.As16()), 1500)
		p := m.paths[to]
		for i, round := range []struct {
			after          time.Duration
			answered, want int
		}{
			{m.soon, 1400, 1500}, {m.soon, 1400, 1500}, {m.soon, 1400, 1400}, {m.later, 1400, 1400},
			{m.later, 0, 1400}, {m.soon, 0, 1400}, {m.soon, 0, 1400}, {m.later, 1500, 1500},
		} {
			require.Equal(t, round.after, time.Until(p.next), i)
			<-time.After(round.after)
			p.answered = max(p.answered, round.answered)
			require.Equal(t, round.want, m.MTU(to, 1500), i)
		}
		for _, known := range []int{2, 2} { // each new path makes it forget old ones
			<-time.After(forgotten)
			to = to.Next()
			m.MTU(to, 1500)
			require.Len(t, m.paths, known)
		}
		require.NoError(t, m.Close())
		require.Equal(t, 1500, (*Meter)(nil).MTU(to, 1500))
	})
}

func TestWithoutDescriptors(t *testing.T) {
	lab.Require(t)
	require.NoError(t, lab.Starve(Open))
}
