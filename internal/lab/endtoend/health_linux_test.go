package endtoend

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// In these situations some servers must get no connections, or only seem so.
var healthSituations = []situation{
	{name: "overload", arrange: checkByScript, play: overloadServers},
	{
		name: "primary-only", warns: []string{logtest.ServerDown}, play: serveOnlyPrimary,
		arrange: func(s *site) {
			checkByScript(s)
			for _, h := range s.hosts {
				h.config["services"] = strings.Replace(h.config["services"], "{", "{balance_peers: yes, ", 1)
			}
		},
	},
	{
		name: "server-fails-fast", warns: []string{"server-ejected"}, hosts: 2, manual: true, services: webRoundRobin,
		arrange: (*site).omitServers, play: ejectServer(closeAtOnce, eligibility.NoReplies),
	},
	{
		name: "server-fails-fast-ipv6", warns: []string{"server-ejected"}, hosts: 2, manual: true,
		arrange: func(s *site) {
			s.omitServers()
			s.configureAll("services", `[{name: web, port: 80, policy: rr, addrs: ["2001:db8:1::@"]}]`)
			dialByIPv6(s)
		},
		play: ejectServer(closeAtOnce, eligibility.NoReplies),
	},
	{
		name: "server-says-503", warns: []string{"server-ejected"}, hosts: 2, manual: true, services: webRoundRobin,
		arrange: (*site).omitServers, play: ejectServer(send503, eligibility.TooQuick),
	},
	{
		name: "server-hangs", warns: []string{"server-ejected"}, hosts: 2, manual: true, services: webRoundRobin,
		arrange: (*site).omitServers, play: ejectServer(hang, eligibility.NoReplies),
	},
	{
		// No socket has port 80: NAT leads to another port at h1 and h2, and to a container at h3.
		name: "redirect-port", warns: []string{logtest.ServerDown}, services: webRoundRobin,
		arrange: func(s *site) {
			container, err := s.lab.AddContainer(s.host(3).Host, "container", lab.PublishedPort{Network: "tcp", Port: 8080, To: 8080})
			require.NoError(s.t, err)
			s.host(3).backend = machine{container, s.t}
			for i, target := range []string{"redirect to :8080", "dnat to 198.51.100.2:8080", "dnat to " + container.Addr4().String() + ":8080"} {
				s.hosts[i].listen = ":8080"
				s.hosts[i].shell("nft 'table ip ports { chain in { type nat hook prerouting priority dstnat; tcp dport 80 " + target + "; }; }'")
			}
		},
		play: func(s *site) {
			holdConnections(s)
			if s.control {
				return
			}
			s.awaitServers(s.host(1), "h1", "h2", "h3")
			s.host(2).shell("nft 'insert rule ip ports in tcp dport 80 redirect to :8081; delete rule ip ports in handle 2'")
			s.host(1).awaitLine("status", "h2 gets no new connections", "does not listen")
		},
	},
}

// checkByScript gives each host a check that runs the file "check" in its folder. At first that passes.
func checkByScript(s *site) {
	for _, h := range s.hosts {
		h.setCheck("true")
		h.config["services"] = "[{name: web, port: 80, policy: rr, check: " + filepath.Join(h.dir, "run-check") + "}]"
		h.shell("cd " + h.dir + `; printf '#!/bin/sh\n. %s/check\n' "$PWD" >run-check; chmod +x run-check`)
	}
}

func (h *host) setCheck(script string) {
	path := filepath.Join(h.dir, "check")
	require.NoError(h.t, os.WriteFile(path+".new", []byte(script+"\n"), 0o644))
	require.NoError(h.t, os.Rename(path+".new", path))
}

// awaitServers dials a host until exactly the named servers have served a dozen connections. None may fail.
func (s *site) awaitServers(to *host, names ...string) {
	s.t.Helper()
	want := strings.Join(names, " ")
	await(s.t, want+" serve the clients of "+to.Name(), func() (string, bool) {
		served := map[string]bool{}
		for range 12 {
			served[s.dialOnce("tcp", to).server] = true
		}
		got := strings.Join(slices.Sorted(maps.Keys(served)), " ")
		return got, got == want
	})
}

// overloadServers lets one check after the other time out, as queues do that grow.
func overloadServers(s *site) {
	h1 := s.host(1)
	if s.control {
		s.awaitServers(h1, "h1")
		return
	}
	h1.setCheck("exec sleep 9")
	h1.awaitLine("status", "h1 gets no new connections", "in time")
	s.awaitServers(h1, "h2", "h3")

	s.host(2).setCheck("exec sleep 9")
	await(s.t, "h2 is unhealthy", func() (string, bool) { return "", s.host(2).readMetric(`carom_service_healthy{service="web"}`) == 0 })
	s.awaitServers(h1, "h1", "h2", "h3")

	s.host(3).setCheck("exec sleep 9")
	s.host(2).setCheck("false")
	s.awaitServers(h1, "h1", "h3")
}

// serveOnlyPrimary makes h2 the only host whose check passes, as with a database and its replicas.
func serveOnlyPrimary(s *site) {
	h1, h2 := s.host(1), s.host(2)
	if s.control {
		s.awaitServers(h2, "h2")
		return
	}
	h1.setCheck("false")
	s.host(3).setCheck("false")
	for _, name := range []string{"h1", "h3"} {
		h1.awaitLine("status", name+" gets no new connections of web from h1", "unhealthy")
	}
	s.awaitServers(h1, "h2")
	for range 10 {
		c, err := h2.DialContext(s.t.Context(), "tcp", netip.AddrPortFrom(h1.frontend, 80).String())
		if errors.Is(err, syscall.ECONNREFUSED) {
			continue
		}
		require.NoError(s.t, err)
		own := &connection{Conn: c}
		require.NoError(s.t, errors.Join(own.readGreeting(""), c.Close()))
		require.Equal(s.t, "h2", own.server, "the primary itself must not reach a replica")
	}
}

// The ways in which a server fails that accepts connections.
func closeAtOnce(net.Conn) {}
func send503(c net.Conn)   { _, _ = io.WriteString(c, "503\n") }
func hang(c net.Conn)      { _, _ = io.Copy(io.Discard, c) }

const (
	// serviceTime is how long a healthy server takes: far longer than a failing one does on a busy machine.
	serviceTime = 400 * time.Millisecond
	// shortTimeout is how long clients wait while a server fails. Those of healthy servers may give up, too.
	shortTimeout = 2 * time.Second
)

// ejectServer returns a play in which h2's server fails in a way, until it is ejected for a reason. After its
// repair a trial brings it back.
func ejectServer(fail func(net.Conn), reason eligibility.Reason) func(*site) {
	return func(s *site) {
		h1, h2 := s.host(1), s.host(2)
		failing := s.serveSlowly(fail)
		if s.control {
			failing.Store(true)
			require.Equal(s.t, []string{"h1", ""}, []string{s.dialForName(h1, clientTimeout), s.dialForName(h2, shortTimeout)})
			return
		}
		s.startRouters()
		s.awaitRedirect(h1)
		failing.Store(true)
		defer s.keepDialling(h1)()
		h1.awaitEjection("h2", reason)
		// An ejection that rests on few failures ends after some seconds, and the next one lasts longer.
		await(s.t, "h1 serves all its clients", func() (string, bool) { return "", s.countServersWithin(shortTimeout, h1, 12)["h1"] == 12 })
		h1.awaitLine("doctor", "h2 gets no new connections", "look at that server")
		h2.awaitLog("event=server-ejected")

		failing.Store(false)
		await(s.t, "h2 serves the clients of h1 again", func() (string, bool) {
			servers := s.countServersWithin(shortTimeout, h1, 12)
			return fmt.Sprint(servers), servers["h2"] > 1
		})
	}
}

// serveSlowly starts servers that greet after serviceTime. That of h2 fails in a way while the result is set.
func (s *site) serveSlowly(fail func(net.Conn)) (failing *atomic.Bool) {
	failing = new(atomic.Bool)
	for _, h := range s.hosts {
		h.serveWith(func(c net.Conn) {
			if h == s.host(2) && failing.Load() {
				fail(c)
				return
			}
			time.Sleep(serviceTime)
			_, _ = io.WriteString(c, greeting(h.Name(), c.RemoteAddr().String()))
		})
	}
	return failing
}

// awaitEjection waits until this host has ejected a peer for a reason.
func (h *host) awaitEjection(peer string, reason eligibility.Reason) {
	h.t.Helper()
	await(h.t, h.Name()+" ejects "+peer, func() (string, bool) {
		v := h.readStatus()
		return fmt.Sprint(v.Exclusions), slices.Contains(v.listExcluded(reason), peer)
	})
}

// awaitLog waits until the host's router has logged a text.
func (h *host) awaitLog(text string) {
	h.t.Helper()
	await(h.t, h.Name()+" logs "+text, func() (string, bool) { return "", strings.Contains(h.router.Output(), text) })
}

// countServers dials a host n times at once, and counts who serves. The name "" stands for a failure.
func (s *site) countServers(to *host, n int) map[string]int {
	return s.countServersWithin(clientTimeout, to, n)
}

func (s *site) countServersWithin(patience time.Duration, to *host, n int) map[string]int {
	names := make([]string, n)
	_ = lab.InParallel(n, func(i int) error {
		names[i] = s.dialForName(to, patience)
		return nil
	})
	return countEach(names)
}

// serveWith serves port 80 until the test ends. Each connection is closed when the function returns.
func (h *host) serveWith(serve func(net.Conn)) {
	lab.ServeForTest(h.t.Context(), h.t, h.ListenForTest(h.t, "tcp", ":80"), serve)
}

// dialForName dials a host, and returns the name of the server, or "" if none greets in time.
func (s *site) dialForName(to *host, within time.Duration) string {
	c, err := s.client.dialWithin(within, to.frontend)
	if err != nil {
		return ""
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(within))
	line, _ := bufio.NewReader(c).ReadString('\n')
	if name, _, greets := strings.Cut(line, " "); greets {
		return name
	}
	return ""
}

// keepDialling makes 25 connections a second to a host, until stop is called. They may fail.
func (s *site) keepDialling(to *host) (stop func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var clients sync.WaitGroup
	clients.Go(func() {
		for cadence.Sleep(ctx, 40*time.Millisecond) {
			clients.Go(func() { s.dialForName(to, shortTimeout) })
		}
	})
	return func() { cancel(); clients.Wait() }
}
