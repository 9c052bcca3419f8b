package field

import (
	"fmt"

	"github.com/stretchr/testify/require"
)

// In these situations the default policy needs load notices.
var balanceSituations = []situation{
	{
		name: "even-clients", arrange: func(s *site) { s.configureAll("services", "[{name: web, port: 80}]") },
		play: func(s *site) {
			if s.control {
				holdConnections(s)
				return
			}
			requireNotices(s, func() { s.dialBurst(3, s.hosts[:1], inSequence) })
			await(s.t, "a burst at one host is spread", func() (string, bool) {
				redirected := s.dialBurst(30, s.hosts[:1], inSequence)
				return fmt.Sprint(redirected, " of 30 connections were redirected"), redirected >= 15
			})
			// A router that does not get the processor in time cannot tell its peers, so any one burst may fail.
			await(s.t, "an even burst is not shuffled", func() (string, bool) {
				redirected := s.dialBurst(120, s.hosts, inSequence)
				return fmt.Sprint(redirected, " of 120 connections were redirected"), redirected <= 20
			})
			s.t.Logf("redirected of 120: %d one after the other, %d all at once", s.dialBurst(120, s.hosts, inSequence), s.dialBurst(120, s.hosts, inParallel))
		},
	},
	{
		// Hosts speak IPv6 with each other, the service is UDP, and firewalls open only the documented ports.
		name: "udp-notices", hosts: 2,
		arrange: func(s *site) {
			dialByIPv6(s)
			s.configureAll("addr", `"2001:db8:1::@"`)
			s.configureAll("peers", `["2001:db8:1::1", "2001:db8:1::2"]`)
			s.configureAll("services", "[{name: game, protocol: udp, port: 80}]")
			s.filterFamily("inet", "drop", stateful, routerPorts, "udp dport 80 accept")
		},
		play: func(s *site) {
			dial := func() {
				c, err := s.dialFrom("udp", 0, s.host(1))
				require.NoError(s.t, err)
				require.NoError(s.t, c.Close())
			}
			if dial(); !s.control {
				requireNotices(s, dial)
			}
		},
	},
}

// requireNotices requires that a peer sends notices because its count moves, and not only to respond to watches.
func requireNotices(s *site, dial func()) {
	h1 := s.host(1)
	await(s.t, "h1 gets many more notices than it asks for", func() (string, bool) {
		for range 4 {
			dial()
		}
		notices, watches := h1.readMetric(`carom_notices_received_total{result="notice"}`), h1.readMetric(`carom_notices_sent_total{kind="watch"}`)
		return fmt.Sprint(notices, " for ", watches, " watches"), notices > watches+10
	})
	require.Zero(s.t, h1.readMetric(`carom_notices_received_total{result="invalid"}`))
	require.Zero(s.t, s.host(2).readMetric(`carom_notices_sent_total{kind="watch"}`), "nobody dials h2")
}

// dialBurst opens n connections, to the hosts in turn, and then closes them. It returns how many were redirected.
func (s *site) dialBurst(n int, to []*host, each func(n int, dial func(int) error) error) (redirected int) {
	burst := make([]*connection, n)
	require.NoError(s.t, each(n, func(i int) (err error) {
		burst[i], err = s.dial(to[i%len(to)])
		return err
	}))
	for _, c := range burst {
		if c.isRedirected() {
			redirected++
		}
		require.NoError(s.t, c.closeByServer())
	}
	return redirected
}

// inSequence is inParallel for calls that follow each other.
func inSequence(n int, f func(i int) error) (err error) {
	for i := 0; i < n && err == nil; i++ {
		err = f(i)
	}
	return err
}
