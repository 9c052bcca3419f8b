package realnet

import (
	"bytes"
	"context"
	"io"
	"maps"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// echoPort is the port of the UDP echo server.
const echoPort = 7

// echoUDP replies to each datagram with its bytes in reverse, from the address that it
// came to, until the test ends.
func (h *host) echoUDP(t *testing.T) {
	t.Helper()
	h.replyFromDestination(t, echoPort, reversed)
}

func reversed(b []byte) []byte {
	r := make([]byte, len(b))
	for i := range b {
		r[len(b)-1-i] = b[i]
	}
	return r
}

// alwaysHealthy makes a host without a server count as healthy.
func alwaysHealthy(netip.AddrPort) health.Check { return func(context.Context) error { return nil } }

// newEchoWorld is a world whose host a sends all datagrams to b. Neither ever sees
// the other's replies.
func newEchoWorld(t *testing.T, v6, antiSpoofing bool) *world {
	t.Helper()
	w := newWorld(t, v6, "a", "b")
	if antiSpoofing {
		w.dropSpoofed(t)
	}
	for name, to := range map[string]string{"a": "b", "b": ""} {
		h := w.hosts[name]
		if name == "b" {
			h.echoUDP(t)
		}
		r := h.role(to)
		cfg := r.config()
		cfg.Services = []node.Service{{Name: "echo", Proto: dpr.UDP, Port: echoPort, Policy: r.policy(), Check: alwaysHealthy}}
		h.open(t, cfg)
	}
	w.await(t)
	w.hosts["a"].awaitMode(t, "b", modeByAntiSpoofing[antiSpoofing])
	// Once b has replied, a is known to redirect to it. A reply is the request reversed. A host
	// without a server refuses.
	eventually(t, "b replies", func() bool {
		c := w.dialEcho(t)
		if _, err := c.Write([]byte("ab")); err != nil {
			return false
		}
		_ = c.SetDeadline(time.Now().Add(limit / 10))
		reply := make([]byte, 2)
		_, err := c.Read(reply)
		return err == nil && string(reply) == "ba"
	})
	return w
}

// mustRoundTrip sends a datagram with the given function, and returns the reply. Since c is connected, that
// must come from the frontend. It retries as clients do, because the first reply is lost if it
// exceeds the path MTU and may not be fragmented.
func mustRoundTrip(t *testing.T, c net.Conn, send func()) []byte {
	t.Helper()
	reply := make([]byte, dpr.MaxPacket)
	n := 0
	eventually(t, "there is a reply", func() bool {
		send()
		require.NoError(t, c.SetReadDeadline(time.Now().Add(limit/60)))
		var err error
		n, err = c.Read(reply)
		return err == nil
	})
	return reply[:n]
}

func (w *world) dialEcho(t *testing.T) net.Conn {
	t.Helper()
	c, err := w.client.DialContext(t.Context(), "udp", w.hosts["a"].at(echoPort).String())
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// A redirected datagram of 3,000 bytes reaches the serving host whatever the order of its fragments, and
// its reply reaches the client.
func TestFragmentedDatagram(t *testing.T) {
	t.Parallel()
	eachReplyPath(t, func(t *testing.T, v6, antiSpoofing bool) {
		w := newEchoWorld(t, v6, antiSpoofing)
		before := w.hosts["a"].node.Control().Status().Engine.Services["echo"].RedirectedOut
		c := w.dialEcho(t)
		src := c.LocalAddr().(*net.UDPAddr).AddrPort()
		id := uint16(0)
		for _, mtu := range map[bool][]int{false: {1500, 1400}, true: {1400, 1280}}[v6] {
			for _, order := range [][3]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
				id++
				want := make([]byte, 3000)
				_, err := io.ReadFull(stream(3000), want)
				require.NoError(t, err)
				want[0], want[1] = byte(id), byte(id>>8)
				whole := dprtest.UDP(src, w.hosts["a"].at(echoPort), dprtest.Options{ID: id, Payload: want})
				frags := dprtest.Fragment(whole, mtu)
				require.Len(t, frags, len(order))
				got := mustRoundTrip(t, c, func() {
					for _, i := range order {
						require.NoError(t, w.client.Send(frags[i]))
					}
				})
				require.True(t, bytes.Equal(reversed(want), got), "MTU %d, order %v: %d bytes", mtu, order, len(got))
			}
		}
		a, b := w.hosts["a"].node.Control().Status(), w.hosts["b"].node.Control().Status()
		t.Logf("entry host %v, serving host %v", a.Engine.Verdicts, b.Engine.Verdicts)
		require.Zero(t, a.Engine.Drops["fragment-lost"]+b.Engine.Drops["fragment-lost"])
		require.NotZero(t, a.Engine.Verdicts[dpr.ToEngine.String()])
		require.Equal(t, before+1, a.Engine.Services["echo"].RedirectedOut, "one flow")
	})
}

// Long datagrams from ordinary sockets get through, too. IPv4 without DF is fragmented for the tunnel.
// Others are lost until the entry host has told the client the MTU.
func TestLongDatagrams(t *testing.T) {
	t.Parallel()
	cases := map[string]struct {
		v6, df bool
		size   int
	}{
		"IPv4, DF, one packet": {false, true, ethernet - 28},
		"IPv4, one packet":     {false, false, ethernet - 28},
		"IPv4, fragments":      {false, false, 3000},
		"IPv4, very many":      {false, false, 40_000},
		"IPv6, one packet":     {true, true, ethernet - 48},
		"IPv6, fragments":      {true, true, 3000},
		"IPv6, very many":      {true, true, 40_000},
	}
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		tt := cases[name]
		for antiSpoofing, mode := range modeByAntiSpoofing {
			t.Run(name+", "+mode.String(), func(t *testing.T) {
				t.Parallel()
				w := newEchoWorld(t, tt.v6, antiSpoofing)
				c := w.dialEcho(t)
				if !tt.v6 {
					setDF(t, c.(*net.UDPConn), tt.df)
				}
				want := make([]byte, tt.size)
				_, err := io.ReadFull(stream(int64(tt.size)), want)
				require.NoError(t, err)
				entry := w.hosts["a"]
				if tt.df && antiSpoofing { // only the tunnel reduces the MTU
					before := countTooBig(t, w.client, tt.v6) // a host without a server may have refused
					_, err := c.Write(want)
					require.NoError(t, err)
					eventually(t, "the client is told", func() bool { return countTooBig(t, w.client, tt.v6) > before })
					require.Equal(t, entry.node.Control().Status().Engine.Errors, countTooBig(t, w.client, tt.v6)-before)
					require.ErrorIs(t, pendingError(t, c.(*net.UDPConn)), unix.EMSGSIZE)
					if !tt.v6 { // the application has to send less
						_, err := c.Write(want)
						require.ErrorIs(t, err, unix.EMSGSIZE)
						want = want[:ethernet-overhead(false)-28]
					}
				}
				errors := entry.node.Control().Status().Engine.Errors
				got := mustRoundTrip(t, c, func() {
					_, err := c.Write(want)
					require.NoError(t, err)
				})
				require.True(t, bytes.Equal(reversed(want), got), "%d bytes", len(got))
				require.Equal(t, errors, entry.node.Control().Status().Engine.Errors, "told once")
			})
		}
	}
}

// pendingError returns the error that the kernel has for a socket, and clears it.
func pendingError(t *testing.T, c *net.UDPConn) error {
	t.Helper()
	raw, err := c.SyscallConn()
	require.NoError(t, err)
	var errno int
	require.NoError(t, raw.Control(func(fd uintptr) {
		errno, err = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_ERROR)
	}))
	require.NoError(t, err)
	return unix.Errno(errno)
}

// setDF sets or clears the DF bit on a socket's packets.
func setDF(t *testing.T, c *net.UDPConn, df bool) {
	t.Helper()
	mode := unix.IP_PMTUDISC_DONT
	if df {
		mode = unix.IP_PMTUDISC_DO
	}
	raw, err := c.SyscallConn()
	require.NoError(t, err)
	require.NoError(t, raw.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_MTU_DISCOVER, mode)
	}))
	require.NoError(t, err)
}
