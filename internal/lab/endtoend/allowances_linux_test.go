package endtoend

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// In these plays a user of h1, who has neither the key nor the page's secret, tries to use up h1's allowance at h2.

func gossipOverIPv6(s *site) {
	s.configureAll("addr", `"2001:db8:1::@"`)
	s.configureAll("transport", "gossip")
	s.configureAll("peers", `["2001:db8:1::1", "2001:db8:1::2"]`)
	dialByIPv6(s)
}

// An attack repeats something in several goroutines.
type attack struct {
	made atomic.Int64 // counts the attempts that have reached their target
	stop func()
}

// startAttack starts an attack that lasts until the test ends, and waits until it has made n attempts.
func (s *site) startAttack(goroutines int, n int64, try func(ctx context.Context, i int64) (reached bool)) *attack {
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	a := &attack{stop: func() { cancel(); running.Wait() }}
	s.t.Cleanup(a.stop)
	for range goroutines {
		running.Go(func() {
			for i := int64(0); ctx.Err() == nil; i++ {
				if try(ctx, i) {
					a.made.Add(1)
				} else {
					time.Sleep(time.Millisecond)
				}
			}
		})
	}
	await(s.t, "the attack is under way", func() (string, bool) { return fmt.Sprint(a.made.Load()), a.made.Load() >= n })
	return a
}

// requireCallsWork restarts a router, so that h1 needs new connections. Then h2 must get h1's clients and commands.
func (s *site) requireCallsWork(restarted *host) {
	restarted.stopRouter(unix.SIGTERM)
	s.startRouters()
	s.awaitRedirect(s.host(1))
	for range 5 {
		s.host(1).mustCarom("undrain", "h2")
	}
}

// floodPage asks the page without the secret, with varying parameters, and gives up some requests at once.
func floodPage(s *site) {
	h1 := s.host(1)
	s.awaitRedirect(h1)
	if s.control {
		return
	}
	h1.shell("nft 'table ip calls { chain out { type filter hook output priority filter; tcp dport 6080 tcp flags psh counter; }; }'")
	client := http.Client{Transport: &http.Transport{DialContext: h1.DialContext, MaxIdleConnsPerHost: 16}}
	defer client.CloseIdleConnections()
	a := s.startAttack(16, 2000, func(ctx context.Context, i int64) bool {
		since := time.Unix(i, 0).UTC().Format(time.RFC3339)
		path := []string{"api/cluster", "api/history", "api/hosts/h2", "api/events?since=" + since, "metrics", "healthz"}[i%6]
		ctx, cancel := context.WithTimeout(ctx, map[bool]time.Duration{false: waitLimit, true: time.Millisecond}[i%7 == 6])
		defer cancel()
		request, _ := http.NewRequestWithContext(ctx, "GET", "http://127.0.0.1:6090/"+path, nil)
		response, err := client.Do(request)
		if err != nil {
			return false
		}
		defer response.Body.Close()
		_, err = io.Copy(io.Discard, response.Body)
		want := http.StatusOK
		if strings.HasPrefix(path, "api/") {
			want = http.StatusForbidden
		}
		return err == nil && response.StatusCode == want
	})
	defer a.stop()
	sent := int64(h1.readCounter("table ip calls"))
	require.Less(s.t, sent, a.made.Load()/4, "h1 calls h2 for a stranger")
	s.requireCallsWork(s.host(2))
}

// floodPeerPorts returns a play that connects from h1's address to TCP ports of h2. Some connections begin a TLS
// handshake, and the others stay open and silent.
func floodPeerPorts(ports ...uint16) func(*site) {
	return func(s *site) {
		h1 := s.host(1)
		s.awaitRedirect(h1)
		if s.control {
			return
		}
		silent := make(chan net.Conn, 1500) // more than a router has room for
		defer func() {
			for range len(silent) {
				(<-silent).Close()
			}
		}()
		var signed atomic.Int64
		config := &tls.Config{InsecureSkipVerify: true, VerifyConnection: func(tls.ConnectionState) error { signed.Add(1); return nil }}
		a := s.startAttack(4, 4000, func(ctx context.Context, i int64) bool {
			c, err := h1.DialContext(ctx, "tcp", netip.AddrPortFrom(s.host(2).frontend, ports[int(i)%len(ports)]).String())
			if err != nil {
				return false
			}
			if i%5 == 0 {
				_ = tls.Client(c, config).HandshakeContext(ctx)
				return c.Close() == nil
			}
			for {
				select {
				case silent <- c:
					return true
				default:
					(<-silent).Close()
				}
			}
		})
		defer a.stop()
		s.requireCallsWork(h1)
		require.Zero(s.t, signed.Load(), "h2 has spent time on TLS handshakes")
	}
}
