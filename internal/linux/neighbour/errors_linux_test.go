package neighbour

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

func TestOpenPassesOnFailures(t *testing.T) {
	_, h := newLoneHost(t)
	for in := range lab.Injections(t) {
		var s *Proxy
		err := in.Do(func() error {
			return h.Do(func() (err error) { s, err = Open(Config{Interface: "eth0"}); return err })
		})
		if strings.Contains(in.Site, "openGroupSocket") {
			require.NoError(t, err, "IPv4 works without IPv6")
		} else {
			require.ErrorIs(t, err, in.Err(), in.Site)
		}
		if err == nil {
			require.NoError(t, s.Close())
		}
	}
}

func TestAnnounceAndResolvePassOnFailures(t *testing.T) {
	w, h := newLoneHost(t)
	s := w.runProxy(h)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for in := range lab.Injections(t) {
		require.ErrorIs(t, in.Do(func() error { return s.Announce([]netip.Addr{h.Addr4()}) }), in.Err(), in.Site)
	}
	for in := range lab.Injections(t) {
		err := in.Do(func() error { _, err := s.Resolve(ended, h.Addr6().Next()); return err })
		if s.tapped == idleProtocol { // otherwise only the clean-up has failed
			require.ErrorIs(t, err, cmp.Or(in.Err(), context.Canceled), in.Site)
		}
		require.NoError(t, s.countResolving(0))
		require.EqualValues(t, idleProtocol, s.tapped)
	}
}

func TestBrokenSocketOfARPEndsRun(t *testing.T) {
	t.Parallel()
	w, h := newLoneHost(t)
	s := w.open(h)
	require.NoError(t, s.arp.Close())
	require.ErrorContains(t, s.Run(t.Context()), "interface eth0")
	require.NoError(t, s.countResolving(1), "a closed Proxy taps nothing")
}

func TestSourcesAndFailures(t *testing.T) {
	l := lab.NewForTest(t)
	h, err := l.AddHost("a", netip.MustParsePrefix("10.1.0.1/24"), netip.MustParsePrefix("10.2.0.1/24"), netip.MustParsePrefix("169.254.9.1/24"))
	require.NoError(t, err)
	open := func() (*Proxy, error) { return Open(Config{Interface: "eth0"}) }
	require.NoError(t, h.Do(func() error { return lab.ExhaustDescriptors(open) }))
	s := lab.CallOn(t, h, open)
	for to, want := range map[string]string{"10.1.0.9": "10.1.0.1", "10.2.0.9": "10.2.0.1", "10.3.0.9": "10.1.0.1"} {
		from, err := s.sourceAddr(netip.MustParseAddr(to))
		require.NoError(t, err)
		require.Equal(t, want, from.String())
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for _, text := range []string{"::ffff:10.1.0.9", "fe80::1%eth0", "127.0.0.1"} {
		require.ErrorContains(t, s.Announce([]netip.Addr{netip.MustParseAddr(text)}), "must be a unicast")
		require.ErrorContains(t, s.SetProxied([]netip.Addr{netip.MustParseAddr(text)}), "proxy "+text+": it must be a unicast")
	}
	resolve := func(a netip.Addr) error { _, err := s.Resolve(ended, a); return err }
	require.ErrorContains(t, resolve(netip.Addr{}), "must be a unicast")
	a := netip.MustParseAddr("169.254.0.1")
	require.NoError(t, s.arp.Close())
	require.Error(t, s.Announce([]netip.Addr{a}))
	require.NotErrorIs(t, resolve(a), context.Canceled)
	require.Empty(t, s.waiters)
	s.Close()
	require.ErrorIs(t, resolve(a), net.ErrClosed)
	s.groupSocket = nil
	require.ErrorContains(t, s.SetProxied([]netip.Addr{netip.MustParseAddr("fd01::1")}), "IPv6 is not available")
}

func TestBrokenSocketsOfIPv6(t *testing.T) {
	w := newWorld(t)
	s := w.open(w.standby)
	defer s.Close()
	a := w.owner.Addr6()
	ended, cancel := context.WithCancel(t.Context())
	cancel()

	s.ifi.Index += 1000
	require.ErrorIs(t, s.countResolving(1), unix.ENODEV)
	require.ErrorIs(t, s.countResolving(0), unix.ENODEV, "the next call tries to tap again")
	s.ifi.Index -= 1000
	require.NoError(t, errors.Join(s.countResolving(-1), s.joinGroup(a), s.groupSocket.Close()))

	s.leaveGroup(a)
	require.Error(t, s.joinGroup(a))
	require.Empty(t, s.groups)

	require.NoError(t, s.ndp.Close())
	require.ErrorContains(t, s.Announce([]netip.Addr{a}), "announce fd01::2")
	_, err := s.Resolve(ended, a)
	require.Error(t, err)
	require.NotErrorIs(t, err, context.Canceled)
	require.Zero(t, s.resolving)
	require.ErrorContains(t, s.Run(t.Context()), "interface eth0", "one broken socket ends Run")
	require.ErrorIs(t, s.Close(), net.ErrClosed)
}
