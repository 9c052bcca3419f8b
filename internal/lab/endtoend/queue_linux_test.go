package endtoend

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// The hosts have nine places, and 24 clients arrive at once. h2 and h3 have more places than clients.
var queuedBurst = limitedSituation("queued-burst", 3, 3, func(s *site) {
	for family := range 2 {
		b := s.newBurst()
		for i, n := range []int{20, 2, 2} {
			b.dial(s.hosts[i], s.hosts[i].Addrs()[family], n)
		}
		served := b.take(9)
		s.awaitQueued("web", 15)
		redirected := 0
		for i := range 24 {
			if served[i].isRedirected() {
				redirected++
			}
			require.NoError(s.t, served[i].closeByServer())
			if len(served) < 24 {
				served = append(served, b.take(1)...)
			}
		}
		require.GreaterOrEqual(s.t, redirected, 2)
		s.awaitQueued("web", 0)
	}
	require.Equal(s.t, 3, s.host(1).readMetric(`carom_max_connections{service="web"}`))
	status := s.host(1).mustCarom("status")
	require.Contains(s.t, status, "QUEUED")
	require.NotContains(s.t, status, "REFUSED")
})

// h1 has a place, but must not use it.
var queuedAtDrainedHost = limitedSituation("queued-at-drained-host", 2, 1, func(s *site) {
	h1, h2 := s.host(1), s.host(2)
	h1.drain()
	h2.awaitLine("status", "h1 gets no new connections", "h2")
	for family := range 2 {
		b := s.newBurst()
		b.dial(h2, h2.Addrs()[family], 1)
		first := b.take(1)[0]
		b.dial(h1, h1.Addrs()[family], 1)
		await(s.t, "h2 says that a client is queued at h1", func() (string, bool) {
			view, err := h2.fetchCluster()
			require.NoError(s.t, err)
			return fmt.Sprint(view), view.Hosts[0].Services["web"].Queued == 1
		})
		// h1 may try h2 with the queued SYN, and counts the client as served there until h2 has answered "full".
		await(s.t, "explain says that the client is queued", func() (string, bool) {
			out := h2.mustCarom("explain", first.seen.Addr().String())
			return out, strings.Contains(out, "is queued for a free slot")
		})
		require.NoError(s.t, first.closeByServer())
		second := b.take(1)[0]
		require.Equal(s.t, "h2", second.server)
		require.NoError(s.t, second.closeByServer())
	}
})

// The servers are full, with local and redirected clients. Further ones dial before a restart, and while no router runs.
var queuedThroughRestart = limitedSituation("queued-through-restart", 2, 2, func(s *site) {
	h1 := s.host(1)
	s.awaitRestartable()
	b := s.newBurst()
	b.dial(h1, h1.Addr4(), 4)
	served := b.take(4)
	for i, signal := range []unix.Signal{unix.SIGTERM, unix.SIGKILL} {
		h := s.hosts[i]
		b.dial(h1, h1.Addr4(), 2)
		s.awaitQueued("web", 2)
		h.stopRouter(signal)
		b.dial(h, h.Addr6(), 2)
		h.startRouter()
		s.awaitQueued("web", 4)
		for _, c := range served {
			require.NoError(s.t, c.closeByServer())
		}
		served = b.take(4)
	}
})

var limitInDryRun = situation{
	name: "limit-in-dry-run", hosts: 2, noNAT: true,
	services: "[{name: web, port: 80, policy: stay, max_connections: 1}]",
	play: func(s *site) {
		require.Zero(s.t, s.countRedirects(s.host(1), 5, s.hold))
		if !s.control {
			require.NotContains(s.t, s.host(1).mustCarom("status"), "QUEUED")
		}
	},
}

// limitedSituation gives each host a limit. No server may ever exceed it.
func limitedSituation(name string, hosts, limit int, play func(*site)) situation {
	arrange := func(s *site) {
		s.configureAll("services", fmt.Sprintf("[{name: web, port: 80, max_connections: %d, %s}]", limit, bothFamilies))
		for _, h := range s.hosts {
			server := h.startCountingServer()
			s.t.Cleanup(func() {
				server.mu.Lock()
				defer server.mu.Unlock()
				require.LessOrEqual(s.t, server.most, limit, "the most connections that %s has had", h.Name())
			})
		}
	}
	return situation{name: name, hosts: hosts, noNAT: true, needsRouters: true, arrange: arrange, play: func(s *site) {
		s.awaitChoice("web")
		play(s)
	}}
}

// A countingListener counts each connection until its server begins to close it.
type countingListener struct {
	net.Listener
	mu         sync.Mutex
	open, most int
}

func (ln *countingListener) add(n int) {
	ln.mu.Lock()
	defer ln.mu.Unlock()
	ln.open += n
	ln.most = max(ln.most, ln.open)
}

func (ln *countingListener) Accept() (net.Conn, error) {
	c, err := ln.Listener.Accept()
	if err != nil {
		return nil, err
	}
	ln.add(1)
	return countedConn{c, sync.OnceFunc(func() { ln.add(-1) })}, nil
}

type countedConn struct {
	net.Conn
	uncount func()
}

func (c countedConn) Close() error {
	c.uncount()
	return c.Conn.Close()
}

// startCountingServer runs in place of the host's server.
func (h *host) startCountingServer() *countingListener {
	counting := &countingListener{Listener: h.ListenForTest(h.t, "tcp", h.listen)}
	lab.ServeForTest(h.t.Context(), h.t, counting, func(c net.Conn) { serveConnection(h.Name(), c) })
	h.listen = ""
	return counting
}

// A burst is clients that dial side by side, and may have to wait.
type burst struct {
	*site
	results chan func() (*connection, error)
}

func (s *site) newBurst() burst { return burst{s, make(chan func() (*connection, error), 100)} }

// dial lets n clients dial one of a host's addresses.
func (b burst) dial(entry *host, addr netip.Addr, n int) {
	to := &host{machine: entry.machine, frontend: addr}
	for range n {
		go func() {
			c, err := b.site.dial(to)
			b.results <- func() (*connection, error) { return c, err }
		}()
	}
}

// take waits for the next n clients that are served. None may fail.
func (b burst) take(n int) (served []*connection) {
	b.t.Helper()
	for range n {
		c, err := (<-b.results)()
		require.NoError(b.t, err)
		b.t.Cleanup(func() { c.Close() })
		served = append(served, c)
	}
	return served
}

// awaitQueued waits until the hosts together have so many queued clients.
func (s *site) awaitQueued(service string, want int) {
	s.t.Helper()
	await(s.t, fmt.Sprint(want, " clients are queued"), func() (string, bool) {
		queued := s.sumMetric(`carom_queued_connections{service="` + service + `"}`)
		return fmt.Sprint(queued), queued == want
	})
}

func TestLimitIsRefusedWhereItCannotHold(t *testing.T) {
	onBoth(t, func(t *testing.T, datapath string) {
		logtest.Expect(t, "max_connections")
		h := newLAN(t, "a").hosts[0]
		h.useDatapath(datapath)
		h.shell("ip addr add 10.2.0.51/32 dev lo")
		h.config["interfaces"] = "[eth0]"
		requireRefusals := func(command string) {
			for settings, why := range map[string]string{"protocol: udp": "only TCP", "addrs: [10.2.0.51]": "10.2.0.51 is on lo"} {
				h.config["services"] = "[{name: db, port: 80, max_connections: 5, " + settings + "}]"
				h.writeConfig()
				out, status := h.carom(command)
				require.NotZero(t, status, "%s: %s", command, out)
				require.Regexp(t, "max_connections.*"+why, out, command)
			}
		}
		requireRefusals("check")
		requireRefusals("run")

		h.config["services"] = "[{name: db, port: 80, max_connections: 3}]"
		h.startRouter()
		requireRefusals("reload")
		require.Equal(t, 3, h.readMetric(`carom_max_connections{service="db"}`))
	})
}

// readWholeFile returns the block in a language from the guide's translation of a whole haproxy.cfg.
func readWholeFile(t *testing.T, language string) string {
	section := readSection(t, "../../../docs/MIGRATING.md", "A whole haproxy.cfg")
	return mustMatch(t, "```"+language+"\n([^`]*)", section)[1]
}

// The control only lets HAProxy read the original.
var wholeHAProxyFile = situation{
	name: "whole-haproxy-file", noNAT: true, manual: true, warns: []string{logtest.ServerDown},
	play: func(s *site) {
		if !s.control {
			playTranslation(s)
			return
		}
		file := filepath.Join(s.t.TempDir(), "haproxy.cfg")
		require.NoError(s.t, os.WriteFile(file, []byte(readWholeFile(s.t, "haproxy")), 0o600))
		out, status := s.gateway.execute(exec.Command(skip.Without(s.t, "haproxy"), "-c", "-f", file))
		require.Zero(s.t, status, out)
		require.NotContains(s.t, out, "WARNING")
	},
}

func playTranslation(s *site) {
	h1, h2, h3 := s.host(1), s.host(2), s.host(3)
	var checked []*httptest.Server
	for _, h := range s.hosts {
		for _, line := range regexp.MustCompile(`(?m)^(\w+):(.*(?:\n .*)*)`).FindAllStringSubmatch(readWholeFile(s.t, "yaml"), -1) {
			if line[1] != "keys" && (h == h1 || !strings.Contains(line[2], "# only on h1")) {
				h.config[line[1]] = line[2]
			}
		}
		h.shell("nft -f - <<END\n" + readWholeFile(s.t, "nft") + "END")
		checked = append(checked, h.serveStatus(":8081", http.StatusOK, (*httptest.Server).Start))
	}
	s.startRouters()
	s.awaitDoctor("app", false)
	requireNoStranger := func() {
		for _, h := range s.hosts {
			_, err := s.nat.DialContext(s.t.Context(), "tcp", netip.AddrPortFrom(h.Addr4(), 80).String())
			require.ErrorIs(s.t, err, unix.ECONNREFUSED, h.Name())
		}
	}
	requireNoStranger()

	var open []*connection
	served := make(map[string]int)
	fillTo := func(n int) {
		for len(open) < n {
			c := s.mustDial(h3)
			open = append(open, c)
			served[c.server]++
		}
	}
	fillTo(24)
	require.Greater(s.t, served["h1"], served["h2"], "the weights")
	fillTo(40)
	require.Equal(s.t, map[string]int{"h1": 20, "h2": 20}, served)
	requireNoStranger()
	b := s.newBurst()
	b.dial(h2, h2.Addr4(), 1)
	s.awaitQueued("app", 1)
	require.NoError(s.t, open[0].closeByServer())
	require.Equal(s.t, open[0].server, b.take(1)[0].server)
	for _, c := range open[1:] {
		require.NoError(s.t, c.closeByServer())
	}

	checked[0].Close()
	checked[1].Close()
	s.dialUntilServedBy(h1, "h3")
	logged, _ := h3.finishConnectionLog()
	for _, c := range open {
		require.Equal(s.t, 1, logged[describeConnection(c, c.server)], logged)
	}
}
