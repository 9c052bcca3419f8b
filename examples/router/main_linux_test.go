package main

import (
	"bufio"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// childVariable makes this test's executable the program.
const childVariable = "CAROM_ROUTER_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(childVariable) != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

// waitLimit ends a test that hangs; no result depends on it.
const waitLimit = 30 * time.Second

// Three hosts know only the first one's address, and clients dial only that one. A fourth host has no server.
func TestThreeHosts(t *testing.T) {
	for _, rpFilter := range []string{"1", "2"} {
		t.Run("rp_filter "+rpFilter, func(t *testing.T) {
			l := lab.NewForTest(t)
			add := func(name string, n int) *lab.Host {
				h, err := l.AddHost(name, netip.MustParsePrefix(fmt.Sprintf("10.0.0.%d/24", n)), netip.MustParsePrefix(fmt.Sprintf("fd00::%d/64", n)))
				require.NoError(t, err)
				for _, where := range []string{"all", "default", "eth0"} {
					require.NoError(t, h.SetSysctl("net.ipv4.conf."+where+".rp_filter", rpFilter))
				}
				return h
			}
			client, a := add("client", 101), add("a", 1)
			frontends := []netip.Addr{a.Addr4(), a.Addr6()}
			routers := []*lab.Process{start(t, a), start(t, add("b", 2)), start(t, add("c", 3)), startRouter(t, add("d", 4))}

			var local []*connection
			for _, frontend := range frontends {
				servedBy := make(map[string]*connection) // all connections stay open, as load
				for deadline := time.Now().Add(waitLimit); len(servedBy) < 3; time.Sleep(100 * time.Millisecond) {
					require.True(t, time.Now().Before(deadline), "only these served %v: %v\n%s", frontend, servedBy, routers[0].Output())
					c := dial(t, client, frontend)
					servedBy[c.host] = c
				}
				for _, c := range servedBy {
					c.transfer(t)
				}
				local = append(local, servedBy["a"])
			}
			for _, r := range routers {
				require.False(t, r.HasEnded())
				require.NotRegexp(t, "WARN|ERROR|dpr:", r.Output())
			}

			routers[0].Kill()
			for i, frontend := range frontends {
				local[i].transfer(t)
				for range 10 {
					require.Equal(t, "a", dial(t, client, frontend).host)
				}
			}
			require.NoError(t, routers[1].Stop(syscall.SIGTERM, waitLimit))
		})
	}
}

// start runs a server and the program on a host until the test ends. The server greets with the host's name and the
// client's address, and then echoes.
func start(t *testing.T, h *lab.Host) *lab.Process {
	for _, network := range []string{"tcp4", "tcp6"} {
		ln, err := h.Listen(network, ":80")
		require.NoError(t, err)
		t.Cleanup(func() { ln.Close() })
		go func() {
			for c, err := ln.Accept(); err == nil; c, err = ln.Accept() {
				go func() {
					defer c.Close()
					fmt.Fprintln(c, h.Name(), c.RemoteAddr())
					io.Copy(c, c)
				}()
			}
		}()
	}
	return startRouter(t, h)
}

func startRouter(t *testing.T, h *lab.Host) *lab.Process {
	cmd := exec.Command("/proc/self/exe", "10.0.0.1", h.Addr4().String(), h.Addr6().String())
	cmd.Env = append(os.Environ(), childVariable+"=1", "CAROM_KEY=the key of a test's cluster")
	log := logtest.New(t, h.Name())
	router := h.SpawnForTest(t, cmd)
	t.Cleanup(func() { fmt.Fprint(log, router.Output()) })
	return router
}

type connection struct {
	net.Conn
	host string // that serves it
}

func dial(t *testing.T, client *lab.Host, frontend netip.Addr) *connection {
	t.Helper()
	c, err := client.DialContext(t.Context(), "tcp", netip.AddrPortFrom(frontend, 80).String())
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(waitLimit)))
	greeting, err := bufio.NewReader(c).ReadString('\n')
	require.NoError(t, err)
	host, seen, _ := strings.Cut(strings.TrimSpace(greeting), " ")
	require.Equal(t, c.LocalAddr().String(), seen)
	return &connection{c, host}
}

// transfer sends some megabytes, and requires that the same come back.
func (c *connection) transfer(t *testing.T) {
	t.Helper()
	sent := make([]byte, 4<<20)
	rand.Read(sent)
	require.NoError(t, c.SetDeadline(time.Now().Add(waitLimit)))
	go c.Write(sent)
	received := make([]byte, len(sent))
	_, err := io.ReadFull(c, received)
	require.NoError(t, err, "%v, served by %s", c.RemoteAddr(), c.host)
	require.Equal(t, sha256.Sum256(sent), sha256.Sum256(received))
}
