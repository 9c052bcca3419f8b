package endtoend

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// webOnBoth has both families, and a check that notices nothing.
const webOnBoth = `[{name: web, port: 80, policy: rr, check: /bin/true, addrs: [198.51.100.@, "2001:db8:1::@"]}]`

// In these situations the first choice for a connection turns out to be wrong.
var handshakeSituations = []situation{
	{name: "gateway-filters", warns: []string{logtest.Redispatches}, hosts: 2, arrange: filterAtGateway("ip", "198.51.100.1"), play: learnToRelay(false)},
	{name: "gateway-filters-ipv6", warns: []string{logtest.Redispatches}, hosts: 2, arrange: filterAtGateway("ip6", "2001:db8:1::1"), play: learnToRelay(true)},
	{
		// The operator knows of the gateway's filter, so no client has to find it.
		name: "fixed-path", warns: []string{logtest.Redispatches}, hosts: 2,
		arrange: func(s *site) {
			filterAtGateway("ip", "198.51.100.1")(s)
			s.configureAll("path", "tunnel-and-back")
		},
		play: func(s *site) {
			s.awaitLine(s.host(1), "status", "Paths between hosts: 4 by tunnel-and-back.")
			s.dialMany(s.host(1), 12, s.hold)
		},
	},
	{
		// Routers try direct replies again from time to time. Open connections must not be the ones to find the filter.
		name: "direct-replies-again", warns: []string{logtest.Redispatches}, hosts: 2,
		arrange: func(s *site) {
			filterAtGateway("ip", "198.51.100.1")(s)
			s.configureAll("path", "tunnel-and-back")
		},
		play: func(s *site) {
			h1 := s.host(1)
			s.dialMany(h1, 12, s.hold)
			if s.control {
				return
			}
			delete(h1.config, "path")
			h1.stopRouter(unix.SIGTERM)
			s.launchRouters()
			h1.awaitLine("status", "by link")
			h1.frontend = h1.Addr6() // which passes the gateway
			s.dialMany(h1, 12, s.hold)
			s.exchangeOnAll()
			s.host(2).stopRouter(unix.SIGKILL)
			s.launchRouters()
		},
	},
	{
		// Too few clients have needed the tunnel for a verdict, so only their own flows know of it.
		name: "relayed-then-restarted", warns: []string{logtest.Redispatches}, hosts: 2,
		arrange: func(s *site) {
			filterAtGateway("ip", "198.51.100.1")(s)
			s.host(1).config["weight"] = "0"
		},
		play: func(s *site) {
			s.holdUntilRedirected("tcp", s.host(1))
			s.stopRouters(unix.SIGKILL)
			s.startRouters()
		},
	},
	{name: "peer-drops-clients", warns: []string{logtest.Redispatches}, hosts: 2, arrange: closeToClients("drop"), play: ejectAndReinstate},
	{name: "peer-rejects-clients", warns: []string{logtest.Redispatches}, hosts: 2, arrange: closeToClients("reject with icmpx admin-prohibited"), play: ejectAndReinstate},
	{
		name: "banned-by-resets", needsRouters: true, warns: []string{logtest.Redispatches}, services: webOnBoth,
		play: banOnOneHostAfterAnother,
	},
	{
		name: "half-open-at-peer", warns: []string{logtest.Redispatches}, hosts: 2,
		arrange: func(s *site) {
			filterAtGateway("ip", "198.51.100.1")(s)
			s.host(1).config["weight"] = "0"
		},
		play: reuseAbandonedPort,
	},
	{name: "late-syn-ack", warns: []string{logtest.Redispatches}, hosts: 2, arrange: redirectAll, play: acceptLate},
	{
		// Here the SYN-ACKs of two peers are late, and both may arrive. A NAT would then reset the client, as
		// dpr/handshake.go says, so there is none.
		name: "late-syn-ack-third-host", warns: []string{logtest.Redispatches}, noNAT: true,
		arrange: redirectAll, play: acceptLate,
	},
	{
		name: "server-restart", warns: []string{logtest.Redispatches}, services: webOnBoth,
		arrange: (*site).omitServers,
		manual:  true, play: stopServers,
	},
	{
		// A proxy reuses a few source ports, while the host that has served them is drained.
		name: "port-reuse-pins", hosts: 2, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(1).config["weight"] = "1"
		},
		play: reusePortsDuringDrain,
	},
	{
		// Every tenth SYN or SYN-ACK is lost between the client's NAT and the gateway. Random losses would now and then
		// take all SYNs that one client sends before it gives up.
		name: "lossy-nat", warns: []string{logtest.Redispatches}, services: webRoundRobin,
		arrange: func(s *site) {
			s.gateway.shell("nft 'table inet loss { chain forward { type filter hook forward priority filter; tcp flags syn numgen inc mod 10 0 drop; }; }'")
		},
		play: func(s *site) {
			s.awaitRedirect(s.host(1))
			// A router that falls behind serves a whole burst locally.
			await(s.t, "a burst is spread", func() (string, bool) {
				redirected := s.dialAtOnce(s.host(1), 90)
				return fmt.Sprint(redirected, " of 90 connections were redirected"), s.control || redirected >= 15
			})
		},
	},
}

// closeToClients makes h2's firewall admit its peers, and clients only over IPv4.
func closeToClients(verdict string) func(*site) {
	return func(s *site) {
		s.configureAll("services", webOnBoth)
		s.host(2).shell("nft 'table inet filter { chain input { type filter hook input priority filter; ip6 saddr 2001:db8:3::/64 tcp dport 80 " + verdict + "; }; }'")
	}
}

// filterAtGateway makes the gateway drop what other hosts send from h1's address.
func filterAtGateway(family, addr string) func(*site) {
	return func(s *site) {
		s.configureAll("services", webOnBoth)
		s.dropAtGateway(family, addr)
	}
}

func (s *site) dropAtGateway(family, addr string) {
	s.gateway.shell(fmt.Sprintf("nft 'table inet spoof { chain forward { type filter hook forward priority filter; %s saddr %s ether saddr != %s drop; }; }'",
		family, addr, s.host(1).MAC(s.t)))
}

func redirectAll(s *site) {
	s.configureAll("services", webRoundRobin)
	s.host(1).config["weight"] = "0"
}

// reuseAbandonedPort gives up a handshake whose reply is lost, and dials from the same port again. The peer's half-open
// connection answers the relayed SYN, and the client's reset ends the connection for its NAT, too.
func reuseAbandonedPort(s *site) {
	h1, port := s.host(1), 20000
	await(s.t, "a handshake is abandoned", func() (string, bool) {
		if s.control {
			return "", true
		}
		port++
		dialer := net.Dialer{Timeout: 300 * time.Millisecond, LocalAddr: &net.TCPAddr{Port: port}}
		c, err := s.client.DialWith(s.t.Context(), &dialer, "tcp", netip.AddrPortFrom(h1.frontend, 80).String())
		if err == nil {
			err = c.Close()
		}
		return fmt.Sprint(err), err != nil
	})
	require.NoError(s.t, s.hold(s.redialFrom(port, h1)))
}

// redialFrom connects a port that the client has just used to a host, as soon as the port is free. The former
// connection may still wait for its last ACK, or a program that another situation is just starting may have a copy of
// its socket.
func (s *site) redialFrom(port int, to *host) (c *connection) {
	s.t.Helper()
	var err error
	await(s.t, "the port is free", func() (string, bool) {
		c, err = s.dialFrom("tcp", port, to)
		isTaken := errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EADDRINUSE)
		return fmt.Sprint(err), !isTaken
	})
	require.NoError(s.t, err)
	return c
}

// acceptLate lets h2's SYN-ACKs reach their clients only after h1 has given the SYNs to another host. The clients
// must go on with h2.
func acceptLate(s *site) {
	h1, h2 := s.host(1), s.host(2)
	if s.control {
		s.dialAtOnce(h1, 4)
		return
	}
	await(s.t, "all peers get connections", func() (string, bool) {
		servers := map[string]bool{}
		s.dialMany(h1, 4, func(c *connection) error { servers[c.server] = true; return c.Close() })
		return fmt.Sprint(servers), len(servers) == len(s.hosts)-1 && !servers[h1.Name()]
	})
	dropSYNACKs := func(match string) {
		s.gateway.shell("nft 'table inet late; flush table inet late; table inet late { chain forward { type filter hook forward priority filter; " +
			match + " tcp flags & (syn|ack) == syn|ack drop; }; }'")
	}
	dropSYNACKs("")
	require.NoError(s.t, s.lab.SetLosses(lab.Loss{To: []*lab.Host{h2.Host}, UDPPort: gue.Port}))
	results := make(chan error, 6)
	for range cap(results) {
		go func() {
			c, err := s.dial(h1)
			if err == nil {
				err = errors.Join(c.exchange(), c.Close())
			}
			results <- err
		}()
	}
	await(s.t, "h1 leaves h2", func() (string, bool) { return "", h1.readMetric("carom_connections_redispatched_total") > 0 })
	dropSYNACKs(fmt.Sprint("ether saddr != ", h2.MAC(s.t)))
	require.NoError(s.t, <-results)
	s.gateway.shell("nft delete table inet late")
	require.NoError(s.t, s.lab.SetLosses())
	for range cap(results) - 1 {
		require.NoError(s.t, <-results)
	}
}

// dialAtOnce makes connections at the same time, and exchanges data on each. None may fail. It returns how many were
// redirected.
func (s *site) dialAtOnce(to *host, n int) int {
	s.t.Helper()
	var redirected atomic.Int32
	require.NoError(s.t, lab.InParallel(n, func(int) error {
		c, err := s.dial(to)
		if err != nil {
			return err
		}
		defer c.Close()
		if c.isRedirected() {
			redirected.Add(1)
		}
		return c.exchange()
	}))
	return int(redirected.Load())
}

// dialUntilLogged dials h1 until its router logs an event. No connection may fail.
func (s *site) dialUntilLogged(event string) {
	s.t.Helper()
	await(s.t, "h1 logs "+event, func() (string, bool) {
		s.dialAtOnce(s.host(1), 8)
		if s.control {
			return "", true
		}
		log := s.host(1).router.Output()
		return log, strings.Contains(log, "event="+event)
	})
}

func learnToRelay(is6 bool) func(*site) {
	return func(s *site) {
		h1 := s.host(1)
		if is6 {
			h1.frontend = h1.Addr6()
		}
		s.dialUntilLogged("mode-changed")
		s.awaitLine(h1, "doctor", "h1", "h2", "source filter")
		s.dialMany(h1, 30, s.hold)
	}
}

func ejectAndReinstate(s *site) {
	h1 := s.host(1)
	h1.frontend = h1.Addr6()
	s.dialUntilLogged("peer-ejected")
	if !s.control {
		h1.awaitLine("doctor", "h2", "does not answer the clients of 2001:db8:1::1")
		_, status := h1.carom("doctor")
		require.NotZero(s.t, status)
	}
	require.Zero(s.t, s.dialAtOnce(h1, 30))
	h1.frontend = h1.Addr4()
	s.dialMany(h1, 12, s.hold)

	s.host(2).shell("nft delete table inet filter")
	h1.frontend = h1.Addr6()
	s.dialUntilLogged("peer-reinstated")
	s.dialMany(h1, 12, s.hold)
}

// banOnOneHostAfterAnother makes the hosts' firewalls reset the client's IPv6 address. The client is served until
// the host that it dials bans it. Its attempts get no host ejected.
func banOnOneHostAfterAnother(s *site) {
	h1 := s.host(1)
	ban := func(h *host) {
		h.shell(`nft 'table inet ban { chain input { type filter hook input priority filter;
			ip6 saddr 2001:db8:3::10 tcp dport 80 counter reject with tcp reset; }; }'`)
	}

	h1.frontend = h1.Addr6()
	for _, h := range []*host{s.host(3), s.host(2)} {
		ban(h)
		await(s.t, "the client meets the ban at "+h.Name(), func() (string, bool) {
			s.dialAtOnce(h1, 6)
			return "", h.readCounter("table inet ban") > 0
		})
	}

	// The attempts go on for longer than any guess needs, while another client gets through.
	ban(h1)
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		h1.frontend = h1.Addr6()
		for range 6 {
			_, err := s.dial(h1)
			require.ErrorIs(s.t, err, syscall.ECONNREFUSED)
		}
		h1.frontend = h1.Addr4()
		s.dialAtOnce(h1, 1)
	}
	s.dialMany(h1, 12, s.hold)
	require.NotContains(s.t, h1.router.Output(), "-ejected")
}

// stopServers requires that clients are served while any server listens.
func stopServers(s *site) {
	h1 := s.host(1)
	var listeners []net.Listener
	for _, h := range s.hosts {
		listeners = append(listeners, h.startServer(h.Name(), ":80"))
	}
	s.startRouters()
	countRefusals := func() (n int) {
		for _, h1.frontend = range [...]netip.Addr{h1.Addr4(), h1.Addr6()} {
			for range 12 {
				c, err := s.dial(h1)
				if errors.Is(err, syscall.ECONNREFUSED) {
					n++
					continue
				}
				require.NoError(s.t, err)
				require.NoError(s.t, errors.Join(c.exchange(), c.Close()))
			}
		}
		return n
	}
	s.dialMany(h1, 12, (*connection).Close)
	require.NoError(s.t, lab.CloseListener(listeners[1]))
	require.Zero(s.t, countRefusals())
	require.NoError(s.t, lab.CloseListener(listeners[0]))
	require.Equal(s.t, map[bool]int{true: 24}[s.control], countRefusals())
	require.NoError(s.t, lab.CloseListener(listeners[2]))
	require.Equal(s.t, 24, countRefusals())
}

func reusePortsDuringDrain(s *site) {
	h1 := s.host(1)
	dialEachPort := func() (redirected int) {
		for port := 20000; port < 20008; port++ { // The kernel never chooses these for the fresh connections.
			c := s.redialFrom(port, h1)
			require.NoError(s.t, c.closeByServer())
			if c.isRedirected() {
				redirected++
			}
		}
		time.Sleep(50 * time.Millisecond) // the pace of the proxy
		return redirected
	}
	await(s.t, "h2 serves the ports", func() (string, bool) { return "", dialEachPort() > 0 || s.control })
	if s.control {
		return
	}
	// The ports are never idle for long enough to be forgotten.
	drain := h1.command("drain", "h2")
	require.NoError(s.t, h1.Start(drain))
	for deadline := time.Now().Add(waitLimit); s.dialAtOnce(h1, 4) > 0; dialEachPort() {
		require.True(s.t, time.Now().Before(deadline), "h2 still gets connections from fresh ports")
	}
	require.Zero(s.t, min(dialEachPort(), dialEachPort(), dialEachPort()), "h2 gets connections from reused ports")
	require.NoError(s.t, drain.Wait())
}
