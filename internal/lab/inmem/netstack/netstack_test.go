package netstack

import (
	"bytes"
	"context"
	"crypto/sha256"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// serve runs a web server on the host until the test ends. GET / responds with the host's
// name, and with the length and hash of the request's body; GET /blob responds with blob.
func serve(t testing.TB, h *Host, port uint16, blob []byte) {
	t.Helper()
	l, err := h.Listen(port)
	require.NoError(t, err)
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		sum := sha256.New()
		io.Copy(sum, r.Body)
		w.Header().Set("Host-Name", h.cfg.Name)
		w.Header().Set("Client", r.RemoteAddr)
		w.Write(sum.Sum(nil))
	})
	mux.HandleFunc("/blob", func(w http.ResponseWriter, r *http.Request) { w.Write(blob) })
	srv := &http.Server{Handler: mux}
	done := make(chan struct{})
	go func() { defer close(done); srv.Serve(l) }()
	t.Cleanup(func() { srv.Close(); <-done })
}

// browser returns a client whose connections come from the host.
func browser(t testing.TB, h *Host, keepAlive bool) *http.Client {
	tr := &http.Transport{DialContext: h.DialContext, DisableKeepAlives: !keepAlive, DisableCompression: true}
	t.Cleanup(tr.CloseIdleConnections)
	return &http.Client{Transport: tr, Timeout: waitLimit}
}

func url(a netip.Prefix, port uint16, path string) string {
	return "http://" + netip.AddrPortFrom(a.Addr(), port).String() + path
}

// post sends the body and returns the name of the host that responded. The response must show
// that the body arrived complete.
func post(t testing.TB, c *http.Client, url string, body []byte) string {
	t.Helper()
	resp, err := c.Post(url, "", bytes.NewReader(body))
	require.NoError(t, err)
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	want := sha256.Sum256(body)
	require.Equal(t, want[:], got)
	return resp.Header.Get("Host-Name")
}

func get(t testing.TB, c *http.Client, url string) []byte {
	t.Helper()
	resp, err := c.Get(url)
	require.NoError(t, err)
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return b
}

// noise returns n bytes that are the same in every run.
func noise(n int) []byte {
	b := make([]byte, n)
	rand.NewChaCha8([32]byte{1}).Read(b)
	return b
}

// The router gets a service's packets in both directions, and what it writes goes on its way.
func TestCapture(t *testing.T) {
	for _, f := range families {
		t.Run(f.name, func(t *testing.T) {
			l := dprtest.NewNetwork(1)
			a := start(t, l, Config{Name: "a", Addrs: []netip.Prefix{f.a}, Capture: Ports(dpr.TCP, 79, 80)})
			c := start(t, l, Config{Name: "c", Addrs: []netip.Prefix{f.c}})
			startPassThrough(t, a)
			blob := noise(256 << 10)
			serve(t, a, 80, blob)
			serve(t, a, 81, nil)
			serve(t, c, 80, nil)
			require.Equal(t, "a", post(t, browser(t, c, false), url(f.a, 81, "/"), blob))
			require.Equal(t, "c", post(t, browser(t, a, false), url(f.c, 80, "/"), blob))
			require.Zero(t, a.Stats().Captured, "neither another port, nor the host's own clients")

			segments := uint64(len(blob) / 1500)
			require.True(t, bytes.Equal(blob, get(t, browser(t, a, false), url(f.a, 80, "/blob"))))
			require.Greater(t, a.Stats().Captured, segments, "replies, even to the host itself")
			require.True(t, bytes.Equal(blob, get(t, browser(t, c, false), url(f.a, 80, "/blob"))))
			before := a.Stats().Captured
			require.Equal(t, "a", post(t, browser(t, c, true), url(f.a, 80, "/"), blob))
			require.Greater(t, a.Stats().Captured, before+segments, "requests")

			require.NoError(t, a.TUN().Close())
			before = a.Stats().Captured
			require.Equal(t, "a", post(t, browser(t, c, false), url(f.a, 80, "/"), blob), "without a router the stack serves")
			require.LessOrEqual(t, a.Stats().Captured, before+2, "only packets that were on their way during Close")
		})
	}
}

func TestUDP(t *testing.T) {
	for _, f := range families {
		t.Run(f.name, func(t *testing.T) {
			l := dprtest.NewNetwork(1)
			a := start(t, l, Config{Name: "a", Addrs: []netip.Prefix{f.a}, Capture: Ports(dpr.UDP, 53, 53)})
			c := start(t, l, Config{Name: "c", Addrs: []netip.Prefix{f.c}})
			startPassThrough(t, a)
			any := netip.IPv4Unspecified()
			if f.a.Addr().Is6() {
				any = netip.IPv6Unspecified()
			}
			server, err := a.ListenPacket(netip.AddrPortFrom(any, 53))
			require.NoError(t, err)
			defer server.Close()
			client, err := c.ListenPacket(netip.AddrPortFrom(f.c.Addr(), 4000))
			require.NoError(t, err)
			defer client.Close()

			_, err = client.WriteTo([]byte("request"), net.UDPAddrFromAddrPort(netip.AddrPortFrom(f.a.Addr(), 53)))
			require.NoError(t, err)
			var buf [64]byte
			n, from, err := server.ReadFrom(buf[:])
			require.NoError(t, err)
			require.Equal(t, "request", string(buf[:n]))
			require.Equal(t, netip.AddrPortFrom(f.c.Addr(), 4000).String(), from.String())
			_, err = server.WriteTo([]byte("reply"), from)
			require.NoError(t, err)
			n, from, err = client.ReadFrom(buf[:])
			require.NoError(t, err)
			require.Equal(t, "reply", string(buf[:n]))
			require.Equal(t, netip.AddrPortFrom(f.a.Addr(), 53).String(), from.String())
		})
	}
}

// A router's own packets bypass the TUN. Packets to the host itself loop back.
func TestSender(t *testing.T) {
	f := families[0]
	l := dprtest.NewNetwork(1)
	a := start(t, l, Config{Name: "a", Addrs: []netip.Prefix{f.a}, Capture: func([]byte, bool) bool { return true }})
	c := start(t, l, Config{Name: "c", Addrs: []netip.Prefix{f.c}})
	for _, to := range []*Host{a, c} {
		dst := to.cfg.Addrs[0].Addr()
		server, err := to.ListenPacket(netip.AddrPortFrom(dst, 7))
		require.NoError(t, err)
		pkts := []dpr.Packet{datagram(f.b.Addr(), dst, 9, 7, "hello")}
		n, err := a.Sender().Write(pkts)
		require.NoError(t, err)
		require.Equal(t, 1, n)
		var buf [64]byte
		n, from, err := server.ReadFrom(buf[:])
		require.NoError(t, err)
		require.Equal(t, "hello", string(buf[:n]))
		require.Equal(t, "192.0.2.2:9", from.String())
		gso := datagram(f.b.Addr(), dst, 9, 7, "hello, world")
		gso.GSO.Type, gso.GSO.Size = dpr.GSOUDP, 5
		_, err = a.Sender().Write([]dpr.Packet{gso})
		require.NoError(t, err)
		for _, want := range []string{"hello", ", wor", "ld"} {
			n, _, err := server.ReadFrom(buf[:])
			require.NoError(t, err)
			require.Equal(t, want, string(buf[:n]))
		}
		require.NoError(t, server.Close())
	}
}

// datagram builds a UDP packet whose checksum is left to the device.
func datagram(src, dst netip.Addr, sport, dport uint16, payload string) dpr.Packet {
	o := dprtest.Options{Payload: []byte(payload), Checksum: dprtest.ChecksumPartial}
	b := dprtest.UDP(netip.AddrPortFrom(src, sport), netip.AddrPortFrom(dst, dport), o)
	return dprtest.Packet(b, dpr.GSO{NeedsCsum: true, CsumStart: header.IPv4MinimumSize, CsumOffset: 6})
}

func TestDialLocal(t *testing.T) {
	f := families[0]
	second := netip.MustParsePrefix("192.0.2.10/24")
	l := dprtest.NewNetwork(1)
	a := start(t, l, Config{Name: "a", Addrs: []netip.Prefix{f.a, families[1].a}})
	c := start(t, l, Config{Name: "c", Addrs: []netip.Prefix{f.c, second}})
	ln, err := a.Listen(80)
	require.NoError(t, err)
	defer ln.Close()
	for _, local := range []string{"192.0.2.10:5000", "192.0.2.9:0"} {
		at := netip.MustParseAddrPort(local)
		conn, err := c.Dial(t.Context(), at, netip.AddrPortFrom(f.a.Addr(), 80))
		require.NoError(t, err)
		got := conn.LocalAddr().(*net.TCPAddr).AddrPort()
		require.Equal(t, at.Addr(), got.Addr().Unmap())
		if at.Port() != 0 {
			require.Equal(t, at.Port(), got.Port())
		}
		require.NoError(t, conn.Close())
	}
	_, err = c.Dial(t.Context(), netip.AddrPort{}, netip.AddrPortFrom(f.a.Addr(), 81))
	require.ErrorContains(t, err, "refused")
	_, err = c.Dial(t.Context(), netip.AddrPort{}, netip.AddrPortFrom(families[1].a.Addr(), 80))
	require.ErrorContains(t, err, "unreachable")
	_, err = c.DialContext(t.Context(), "unix", "192.0.2.1:80")
	require.ErrorContains(t, err, "unix")
	_, err = c.DialContext(t.Context(), "tcp", "example.org:80")
	require.ErrorContains(t, err, "example.org")
}

// Close ends all waiting calls.
func TestClose(t *testing.T) {
	f := families[0]
	l := dprtest.NewNetwork(1)
	a := start(t, l, Config{Name: "a", Addrs: []netip.Prefix{f.a}})
	c := start(t, l, Config{Name: "c", Addrs: []netip.Prefix{f.c}})
	ln, err := a.Listen(80)
	require.NoError(t, err)
	conn, err := c.Dial(t.Context(), netip.AddrPort{}, netip.AddrPortFrom(f.a.Addr(), 80))
	require.NoError(t, err)
	_, err = ln.Accept()
	require.NoError(t, err)

	var wg sync.WaitGroup
	wg.Go(func() { _, err := ln.Accept(); require.Error(t, err) })
	wg.Go(func() { _, err := conn.Read(make([]byte, 1)); require.Error(t, err) })
	wg.Go(func() { _, err := a.TUN().Read(dpr.NewPackets(1, 1500)); require.Error(t, err) })
	wg.Go(func() {
		_, err := c.Dial(t.Context(), netip.AddrPort{}, netip.AddrPortFrom(f.b.Addr(), 80))
		require.Error(t, err)
	})
	require.NoError(t, a.Close())
	require.NoError(t, c.Close())
	wg.Wait()
}

func TestRunEndsWithItsContext(t *testing.T) {
	l := dprtest.NewNetwork(1)
	h, err := New(Config{Addrs: []netip.Prefix{families[0].a}, Wire: join(t, l, families[0].a)})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- h.Run(ctx) }()
	cancel()
	require.NoError(t, <-done)
	require.NoError(t, h.Close())
}

func TestConfig(t *testing.T) {
	l := dprtest.NewNetwork(1)
	good := []netip.Prefix{families[0].a}
	for _, c := range []struct {
		name, err string
		config    Config
	}{
		{"wire", "Config.Wire", Config{Addrs: good}},
		{"addresses", "Config.Addrs", Config{Wire: join(t, l)}},
		{"invalid address", "Config.Addrs", Config{Wire: join(t, l), Addrs: []netip.Prefix{{}}}},
		{"same address", "192.0.2.1/24", Config{Wire: join(t, l), Addrs: []netip.Prefix{good[0], good[0]}}},
		{"MTU", "Config.MTU 1279", Config{Wire: join(t, l), Addrs: good, MTU: 1279}},
	} {
		t.Run(c.name, func(t *testing.T) {
			c.config.Name = "x"
			_, err := New(c.config)
			require.ErrorContains(t, err, c.err)
			require.ErrorContains(t, err, `host "x"`)
		})
	}
}

func FuzzHandleInbound(f *testing.F) {
	l := dprtest.NewNetwork(1)
	h, err := New(Config{Addrs: []netip.Prefix{families[0].a, families[1].a}, Wire: join(f, l), Capture: func(b []byte, _ bool) bool { return len(b)%2 == 0 }})
	require.NoError(f, err)
	f.Cleanup(func() { h.Close() })
	p := datagram(families[0].c.Addr(), families[0].a.Addr(), 1, 2, "x")
	f.Add(p.Bytes(), uint16(20), uint16(6))
	f.Add([]byte{0x45, 0, 0, 20, 19: 1}, uint16(65535), uint16(65535))
	f.Add([]byte{0x60, 0, 0, 0, 0, 0, 6, 64, 39: 1, 43: 80}, uint16(0), uint16(0))
	f.Add([]byte{}, uint16(0), uint16(0))
	f.Fuzz(func(t *testing.T, b []byte, start, offset uint16) {
		if len(b) > 9000 {
			return
		}
		pkts := dpr.NewPackets(1, len(b))
		copy(pkts[0].Buf[pkts[0].Off:], b)
		pkts[0].Len = len(b)
		pkts[0].GSO = dpr.GSO{NeedsCsum: true, CsumStart: start, CsumOffset: offset}
		h.Receive(&pkts[0])
		_, _ = h.TUN().Write(pkts)
		h.drain()
	})
}

// Servers ask a connection for its other end at any time, and never expect nil.
func TestResetConnectionsKnowTheirOtherEnd(t *testing.T) {
	for _, f := range families {
		t.Run(f.name, func(t *testing.T) {
			l := dprtest.NewNetwork(1)
			server := start(t, l, Config{Name: "a", Addrs: []netip.Prefix{f.a}})
			client := start(t, l, Config{Name: "c", Addrs: []netip.Prefix{f.c}})
			ln, err := server.Listen(80)
			require.NoError(t, err)
			defer ln.Close()
			to := netip.AddrPortFrom(f.a.Addr(), 80)
			dial := func() net.Conn {
				conn, err := client.Dial(t.Context(), netip.AddrPort{}, to)
				require.NoError(t, err)
				t.Cleanup(func() { conn.Close() })
				return conn
			}
			resetAll := func() {
				isEstablished := func() bool { return server.stack.Stats().TCP.CurrentEstablished.Value() > 0 }
				require.Eventually(t, isEstablished, waitLimit, time.Millisecond)
				client.Abort(func(_, _ netip.AddrPort) bool { return true })
				require.Eventually(t, func() bool { return !isEstablished() }, waitLimit, time.Millisecond)
			}

			dial()
			resetAll() // before the server has accepted it
			dialled := dial()
			accepted, err := ln.Accept()
			require.NoError(t, err)
			defer accepted.Close()
			require.Equal(t, dialled.LocalAddr(), accepted.RemoteAddr())

			resetAll()
			require.Equal(t, dialled.LocalAddr(), accepted.RemoteAddr())
			require.Equal(t, accepted.LocalAddr(), dialled.RemoteAddr())
		})
	}
}
