package pathmtu

import (
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A link silently drops long packets, and later carries them again. The meter notices both.
func TestSilentLink(t *testing.T) {
	l := lab.NewForTest(t)
	here, err := l.AddHost("here", netip.MustParsePrefix("10.0.0.1/24"), netip.MustParsePrefix("fd00::1/64"))
	require.NoError(t, err)
	there, err := l.AddHost("there", netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("fd00::2/64"))
	require.NoError(t, err)
	var m *Meter
	require.NoError(t, here.Do(func() (err error) { m, err = Open(); return err }))
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	m.fastInterval, m.slowInterval = 100*time.Millisecond, 200*time.Millisecond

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
		m, to := &Meter{paths: map[netip.Addr]*path{}, fastInterval: time.Second, slowInterval: time.Minute}, netip.MustParseAddr("10.0.0.2")
		m.MTU(netip.AddrFrom16(to.As16()), 1500)
		p := m.paths[to]
		for i, round := range []struct {
			after              time.Duration
			longestReply, want int
		}{
			{m.fastInterval, 1400, 1500}, {m.fastInterval, 1400, 1500}, {m.fastInterval, 1400, 1400}, {m.slowInterval, 1400, 1400},
			{m.slowInterval, 0, 1400}, {m.fastInterval, 0, 1400}, {m.fastInterval, 0, 1400}, {m.slowInterval, 1500, 1500},
		} {
			require.Equal(t, round.after, time.Until(p.nextRound), i)
			<-time.After(round.after)
			p.longestReply = max(p.longestReply, round.longestReply)
			require.Equal(t, round.want, m.MTU(to, 1500), i)
		}
		for _, known := range []int{2, 2} { // each new path makes it forget old ones
			<-time.After(pathTTL)
			to = to.Next()
			m.MTU(to, 1500)
			require.Len(t, m.paths, known)
		}
		require.NoError(t, m.Close())
	})
}

func TestOpenPassesOnFailures(t *testing.T) {
	lab.Require(t)
	require.NoError(t, lab.ExhaustDescriptors(Open))
	for in := range lab.Injections(t) {
		require.ErrorIs(t, in.Do(func() error {
			m, err := Open()
			if err != nil {
				return err
			}
			return m.Close()
		}), in.Err(), in.Site)
	}
	require.Error(t, setOptions(new(net.IPConn), false))
}

func openMeter(t *testing.T) (m *Meter) {
	l := lab.NewForTest(t)
	h, err := l.AddHost("here")
	require.NoError(t, err)
	require.NoError(t, h.Do(func() (err error) { m, err = Open(); return err }))
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	return m
}

// awaitReply waits until the longest reply from an address has the given length.
func awaitReply(t *testing.T, m *Meter, from netip.Addr, length int) {
	t.Helper()
	longestReply := func() int {
		m.mu.Lock()
		defer m.mu.Unlock()
		return m.paths[from].longestReply
	}
	require.Eventually(t, func() bool { return longestReply() >= length }, time.Minute, time.Millisecond)
	require.Equal(t, length, longestReply())
}

func TestOnlyRepliesWithTheTokenCount(t *testing.T) {
	m := openMeter(t)
	for i, tt := range []struct {
		addr   string
		reply  byte
		header int
	}{{"127.0.0.1", byte(ipv4.ICMPTypeEchoReply), ipv4.HeaderLen}, {"::1", byte(ipv6.ICMPTypeEchoReply), ipv6.HeaderLen}} {
		to := netip.MustParseAddr(tt.addr)
		send := func(kind byte, token [8]byte, length int) {
			b := append([]byte{kind, echoHeader - 1: 0}, token[:]...)
			_, err := m.conns[i].WriteTo(append(b, make([]byte, length-tt.header-len(b))...), &net.IPAddr{IP: to.AsSlice()})
			require.NoError(t, err)
		}
		m.MTU(to, 1001)
		awaitReply(t, m, to, 1001)
		const otherType = 14
		send(otherType, m.token, 1200)
		send(tt.reply, [8]byte{}, 1100)
		send(tt.reply, m.token, 1002)
		awaitReply(t, m, to, 1002)
	}
}

// Otherwise the kernel would fragment them, and they would pass any link.
func TestPingsIgnoreTheKernelsEstimate(t *testing.T) {
	m := openMeter(t)
	for i, option := range [][2]int{{unix.IPPROTO_IP, unix.IP_MTU_DISCOVER}, {unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER}} {
		raw, err := m.conns[i].SyscallConn()
		require.NoError(t, err)
		var mode int
		require.NoError(t, raw.Control(func(fd uintptr) { mode, _ = unix.GetsockoptInt(int(fd), option[0], option[1]) }))
		require.Equal(t, unix.IP_PMTUDISC_PROBE, mode)
	}
}
