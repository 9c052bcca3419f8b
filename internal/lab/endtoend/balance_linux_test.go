package endtoend

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations the default policy needs load notices.
var balanceSituations = []situation{
	{name: "active-connections", hosts: 2, services: twoRoundRobins, needsRouters: true, play: func(s *site) { countActiveConnections(s, false) }},
	{
		name: "active-connections-ipv6", hosts: 2, needsRouters: true, play: func(s *site) { countActiveConnections(s, true) },
		services: strings.ReplaceAll(twoRoundRobins, "}", `, addrs: ["2001:db8:1::@"]}`),
		arrange:  dialByIPv6,
	},
	{name: "keep-alive-reload", hosts: 2, arrange: answerOnlyQuestions, play: reloadWithKeepAlive},
	{
		name: "keep-alive-reload-ipv6", hosts: 2, play: reloadWithKeepAlive,
		arrange: func(s *site) {
			dialByIPv6(s)
			s.configureAll("services", `[{name: web, port: 80, addrs: ["2001:db8:1::@"]}]`)
			answerOnlyQuestions(s)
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
			s.dialOnce("udp", s.host(1))
			if !s.control {
				requireNotices(s)
			}
		},
	},
}

const twoRoundRobins = "[{name: web, port: 80, policy: rr}, {name: game, protocol: udp, port: 80, policy: rr}]"

// countActiveConnections requires the same counts of both datapaths, for local and redirected flows of TCP and UDP.
// With growOld it also waits until the flows are old by the kernel's clock.
func countActiveConnections(s *site, growOld bool) {
	s.awaitRedirect(s.host(1))
	var all []*connection
	for range 8 {
		for _, network := range []string{"tcp", "udp"} {
			all = append(all, s.mustDialBy(network, s.host(1)))
		}
	}
	half := all[:len(all)/2]
	require.True(s.t, slices.ContainsFunc(half, (*connection).isRedirected))
	const small, large = 100, loadrule.MaxMessageLen + 100
	echo := func(on []*connection, size int) {
		require.NoError(s.t, lab.InParallel(len(on), func(i int) error {
			_ = on[i].SetDeadline(time.Now().Add(clientTimeout))
			_, writeErr := on[i].Write(bytes.Repeat([]byte("x"), size))
			_, readErr := io.ReadAtLeast(on[i], make([]byte, 2*large), size)
			return errors.Join(writeErr, readErr)
		}))
	}
	awaitActive := func(what string, want []*connection, traffic func()) {
		await(s.t, what, func() (string, bool) {
			traffic()
			excess := make(map[string]int)
			for _, h := range s.hosts {
				excess[h.Name()+" tcp"] = h.readMetric(`carom_active_connections{service="web"}`)
				excess[h.Name()+" udp"] = h.readMetric(`carom_active_connections{service="game"}`)
			}
			for _, c := range want {
				excess[c.server+" "+c.LocalAddr().Network()]--
			}
			maps.DeleteFunc(excess, func(_ string, n int) bool { return n == 0 })
			return fmt.Sprint("too many: ", excess), len(excess) == 0
		})
	}
	for range flowstate.SessionDatagrams {
		echo(all, small)
	}
	oldAt := time.Now().Add(loadrule.YoungTime)
	awaitActive("silent flows are idle", nil, func() {})
	awaitActive("small answers make young flows active", half, func() { echo(half, small) })
	var chatting []*connection // these are not active, in spite of their small answers
	if growOld {
		chatting = all
		for time.Now().Before(oldAt) {
			echo(chatting, small)
			time.Sleep(time.Second)
		}
		awaitActive("but not old ones", nil, func() { echo(chatting, small) })
	}
	mixed := func() {
		echo(chatting, small)
		echo(half, large)
	}
	awaitActive("large answers do", half, mixed)
	s.restartRouter(s.host(2), unix.SIGTERM)
	awaitActive("the next router counts the same", half, mixed)
}

// answerOnlyQuestions starts servers that greet, and then answer only data that ends in a question mark, with one byte.
func answerOnlyQuestions(s *site) {
	for _, h := range s.hosts {
		h.listen = ""
		h.serveWith(func(c net.Conn) {
			_, err := io.WriteString(c, greeting(h.Name(), c.RemoteAddr().String()))
			for buf, n := make([]byte, 256), 0; err == nil; {
				if n, err = c.Read(buf); n > 0 && buf[n-1] == '?' {
					_, err = io.WriteString(c, "!")
				}
			}
		})
	}
}

// reloadWithKeepAlive leaves h1 with 20 connections and h2 with 6, as after a reload there. Clients repeat their
// data while the test waits for a count, so that no result depends on when a request expires.
func reloadWithKeepAlive(s *site) {
	logtest.Expect(s.t, "server-ejected") // the spare connections are closed at once, and look like errors beside the idle ones
	h1, h2 := s.host(1), s.host(2)
	var local, redirected []*connection
	keep := func(c *connection) error {
		if c.isRedirected() {
			redirected = append(redirected, c)
		} else {
			local = append(local, c)
		}
		s.t.Cleanup(func() { c.Close() })
		return nil
	}
	for len(local) < 20 || !s.control && len(redirected) < 6 {
		s.dialMany(h1, 60, keep)
	}
	if s.control {
		return
	}
	for _, c := range append(local[20:], redirected[6:]...) {
		require.NoError(s.t, c.Close())
	}
	local, redirected = local[:20], redirected[:6]
	send := func(all []*connection, data string) {
		for _, c := range all {
			require.NoError(s.t, c.SetDeadline(time.Now().Add(waitLimit)))
			_, err := io.WriteString(c, data)
			require.NoError(s.t, err)
		}
	}
	control := strings.Repeat("x", loadrule.MaxControlLen)
	for _, step := range []struct {
		what, data string
		waits      int
	}{
		{"requests wait", control + "x", 1},
		{"answered requests do not wait", control + "?", 0},
		{"the next requests wait", control + "x", 1},
		{"requests expire, and control messages do not renew them", control, 0},
	} {
		await(s.t, step.what, func() (string, bool) {
			send(local, step.data)
			send(redirected, step.data)
			const metric = `carom_waiting_requests{service="web"}`
			at1, at2 := h1.readMetric(metric), h2.readMetric(metric)
			return fmt.Sprint(at1, " and ", at2, " wait"), at1 == 20*step.waits && at2 == 6*step.waits
		})
	}
	awaitChoice := func(what string, busy []*connection, wantRedirect bool) {
		await(s.t, what, func() (string, bool) {
			send(busy, control+"?")
			c := s.mustDial(h1)
			defer c.Close()
			send(busy, control+"x")
			return c.server + " serves", c.isRedirected() == wantRedirect
		})
	}
	awaitChoice("h2 gets connections", nil, true)
	awaitChoice("h2 gets none while its few connections work", redirected, false)
	awaitChoice("h2 gets connections again", local, true)
}

// requireNotices requires that a peer sends notices because its count moves, and not only to respond to watches.
func requireNotices(s *site) {
	h1 := s.host(1)
	await(s.t, "h1 gets many more notices than it asks for", func() (string, bool) {
		for range 4 {
			s.dialOnce("udp", h1)
		}
		notices, watches := h1.readMetric(`carom_notices_received_total{result="notice"}`), h1.readMetric(`carom_notices_sent_total{kind="watch"}`)
		return fmt.Sprint(notices, " for ", watches, " watches"), notices > watches+10
	})
	require.Zero(s.t, h1.readMetric(`carom_notices_received_total{result="invalid"}`))
}
