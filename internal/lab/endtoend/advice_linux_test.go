package endtoend

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// The tests in this file compare what the command tells an operator with what clients then see.

// A layout says how three hosts are connected.
type layout struct {
	name        string
	sites       [][]int // the numbers of the hosts in each subnet
	filters     bool    // a host may send only from its own addresses
	roundTrip   time.Duration
	arpSuffices bool // a peer can take over h1's address without a move
}

func TestAdviceOnSwitchingOff(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	for i, l := range []layout{
		{name: "lan", sites: [][]int{{1, 2, 3}}, arpSuffices: true},
		{name: "source-filter", sites: [][]int{{1, 2, 3}}, filters: true},
		{name: "subnets", sites: [][]int{{1}, {2}, {3}}},
		{name: "two-sites", sites: [][]int{{1}, {2, 3}}, filters: true, roundTrip: 30 * time.Millisecond},
	} {
		for k, moves := range []bool{false, true} {
			datapath := datapaths[(i+k)%len(datapaths)]
			t.Run(fmt.Sprintf("%s/move=%v/%s", l.name, moves, datapath), func(t *testing.T) {
				t.Parallel()
				l.switchOff(newSite(t, 3, datapath), moves)
			})
		}
	}
}

// switchOff drains h1 while it forwards connections, and switches it off whatever the command says.
func (l layout) switchOff(s *site, moves bool) {
	t, h1 := s.t, s.host(1)
	logtest.Expect(t, logtest.Outage)
	l.arrange(s, moves)
	s.startRouters()
	h1.carom("drain")
	s.awaitRedirect(h1)
	s.dialMany(h1, 8, s.hold)
	s.closeHeld(func(c *connection) bool { return !c.isRedirected() })

	isTakenOver := l.arpSuffices || moves
	await(t, "the commands give the right advice", func() (string, bool) { // the probes may still be looking for the best mode
		drained, status := h1.carom("drain", "--wait", "--timeout", "30s")
		require.Contains(t, []int{cli.ExitOK, cli.ExitStillNeeded}, status, drained)
		shown, _ := h1.carom("status")
		examined, _ := h1.carom("doctor")
		return drained + shown + examined, (status == cli.ExitOK) == isTakenOver &&
			strings.Contains(shown, "may be switched off") == isTakenOver &&
			strings.Contains(examined, "no peer can take over") != isTakenOver
	})

	h1.cutOff()
	if moves {
		l.moveAddressOf(s, h1)
	}
	if isTakenOver {
		s.exchangeOnAll()
		return
	}
	time.Sleep(3 * time.Second) // a takeover takes two
	var broken atomic.Int32
	_ = lab.InParallel(len(s.held), func(i int) error {
		c := s.held[i]
		defer time.AfterFunc(2*time.Second, func() { c.Close() }).Stop()
		if c.exchange() != nil {
			broken.Add(1)
		}
		return nil
	})
	t.Logf("%d of %d connections have broken", broken.Load(), len(s.held))
	require.Positive(t, broken.Load())
}

// arrange connects the hosts, and starts their servers. Their move program only leaves a file for moveAddressOf.
func (l layout) arrange(s *site, moves bool) {
	var sites []lab.Site
	for _, numbers := range l.sites {
		at := lab.Site{FiltersSources: l.filters}
		for _, n := range numbers {
			at.Hosts = append(at.Hosts, s.host(n).Host)
		}
		sites = append(sites, at)
	}
	s.moveToSites(sites, allApart(l.roundTrip))
	s.configureAll("services", webRoundRobin) // so that both peers serve
	for _, h := range s.hosts {
		h.startServer(h.Name(), h.listen)
		if moves {
			h.config["move"] = filepath.Join(h.dir, "move")
			h.shell(fmt.Sprintf(`cd %s; printf '#!/bin/sh\n: >%[1]s/$1\n' >move; chmod 755 move`, h.dir))
		}
	}
}

// moveAddressOf does the provider's part: it gives a host's address to the peer that asks for it.
func (l layout) moveAddressOf(s *site, owner *host) {
	await(s.t, "a peer runs its move program", func() (string, bool) {
		for _, h := range s.hosts {
			if _, err := os.Stat(filepath.Join(h.dir, owner.frontend.String())); h == owner || err != nil {
				continue
			}
			s.gateway.shell(fmt.Sprintf("ip route add %v via %v", owner.frontend, h.Addr4()))
			if l.filters {
				require.NoError(s.t, s.lab.AllowSource(h.Host, owner.frontend))
			}
			return "", true
		}
		return "", false
	})
}

// Each server has two workers. The dry run ends by a reload, as in the guide.
func TestAdviceOfDryRun(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	for name, tt := range map[string]struct {
		datapath string
		dialled  []int // by each client
		want     string
	}{
		"uneven": {bpf, []int{1, 1, 1, 1, 1, 1, 1, 1, 2, 2}, `balancing would help: in the last \d.* at h1 and .* at h2`},
		"even":   {userspace, []int{1, 1, 1, 2, 2, 2}, `balancing would not help: in the last \d`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, 2, tt.datapath)
			h1 := s.host(1)
			s.configureAll("services", "[{name: web, port: 80, policy: stay}]")
			for _, h := range s.hosts {
				h.serveWithTwoWorkers()
			}
			s.startRouters()
			h1.awaitLine("doctor", "too few clients to tell")
			require.Zero(t, s.compareMeanWaits(tt.dialled))
			verdict, _ := h1.carom("doctor")
			require.Regexp(t, tt.want, verdict)

			s.configureAll("services", "[{name: web, port: 80}]")
			for _, h := range s.hosts {
				h.writeConfig()
				require.NoError(t, h.router.Signal(unix.SIGHUP))
			}
			await(t, "the figures start anew", func() (string, bool) { return "", h1.readMeanWait()+s.host(2).readMeanWait() == 0 })
			require.Positive(t, s.compareMeanWaits([]int{1, 1, 1, 1}))
		})
	}
}

// serveWithTwoWorkers answers a line with the host's name, for which a worker takes 200 ms.
func (h *host) serveWithTwoWorkers() {
	ln := h.ListenForTest(h.t, "tcp", ":80")
	answer := func(conn net.Conn) {
		defer conn.Close()
		if _, err := bufio.NewReader(conn).ReadString('\n'); err == nil {
			time.Sleep(200 * time.Millisecond)
			_, _ = io.WriteString(conn, h.Name())
		}
	}
	for range 2 {
		go func() {
			for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
				answer(conn)
			}
		}()
	}
}

// compareMeanWaits lets clients ask their hosts until each host has served 30. Each host's metric must then be within a
// factor of 1.5 of what they have measured. It returns how many were redirected.
func (s *site) compareMeanWaits(dialled []int) (redirected int) {
	ctx, cancel := context.WithTimeout(s.t.Context(), waitLimit)
	defer cancel()
	var mu sync.Mutex
	served := make(map[string]int)
	waited := make(map[string]time.Duration)
	require.NoError(s.t, lab.InParallel(len(dialled), func(i int) error {
		entry := s.host(dialled[i])
		for isEnough := false; !isEnough; {
			server, wait, err := s.timeRequest(ctx, entry)
			if err != nil {
				return err
			}
			mu.Lock()
			served[server]++
			waited[server] += wait
			if server != entry.Name() {
				redirected++
			}
			isEnough = min(served["h1"], served["h2"]) >= 30
			mu.Unlock()
		}
		return nil
	}))
	for _, h := range s.hosts {
		measured := waited[h.Name()].Seconds() / float64(served[h.Name()])
		await(s.t, "the metric agrees with the clients", func() (string, bool) {
			metric := h.readMeanWait()
			s.t.Logf("%s: clients have measured %.3f s, and the metric says %.3f s", h.Name(), measured, metric)
			return "", max(metric/measured, measured/metric) < 1.5
		})
	}
	return redirected
}

func (s *site) timeRequest(ctx context.Context, entry *host) (server string, wait time.Duration, _ error) {
	conn, err := s.client.DialContext(ctx, "tcp", netip.AddrPortFrom(entry.frontend, 80).String())
	if err != nil {
		return "", 0, err
	}
	defer conn.Close()
	began := time.Now()
	_ = conn.SetDeadline(began.Add(clientTimeout))
	fmt.Fprintf(conn, "%100s\n", "a short segment would not count as a request")
	answer, err := io.ReadAll(conn)
	return string(answer), time.Since(began), err
}

func (h *host) readMeanWait() float64 {
	return h.readFraction(`carom_mean_wait_seconds{service="web"}`)
}
