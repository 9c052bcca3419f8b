package rrdns

import (
	"context"
	"io"
	"net"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/miekg/dns"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// start runs a server on the loopback interface.
func start(t testing.TB, cfg Config) (addr string, stop func()) {
	t.Helper()
	return serve(t, server(t, cfg))
}

func serve(t testing.TB, s *Server) (addr string, stop func()) {
	t.Helper()
	conn, listener, err := Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx, conn, listener) }()
	return conn.LocalAddr().String(), func() {
		cancel()
		require.NoError(t, <-done)
	}
}

func TestGoResolver(t *testing.T) {
	defer goleak.VerifyNone(t)
	addr, stop := start(t, Config{Table: newTable(t, 100, nil), Max: 100})
	defer stop()
	r := &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, network, addr)
	}}
	ips, err := r.LookupNetIP(t.Context(), "ip4", zone)
	require.NoError(t, err)
	require.Len(t, ips, 100, "by TCP")
	ips, err = r.LookupNetIP(t.Context(), "ip", zone)
	require.NoError(t, err)
	require.Len(t, ips, 200)
	_, err = r.LookupNetIP(t.Context(), "ip", "nobody."+zone)
	var failed *net.DNSError
	require.ErrorAs(t, err, &failed)
	require.True(t, failed.IsNotFound)
}

func TestDig(t *testing.T) {
	dig := skip.Without(t, "dig")
	addr, stop := start(t, Config{Table: newTable(t, 3, nil)})
	defer stop()
	host, port, _ := strings.Cut(addr, ":")
	for args, want := range map[string]string{
		"A":                    "198.51.100.1",
		"A +tcp":               "198.51.100.1",
		"AAAA +noedns":         "2001:db8::1:1",
		"A +edns=1 +noednsneg": "status: BADVERS",
		"A +dnssec":            "flags: do;",
		"SOA":                  "hostmaster.www.example.org.",
		"NS":                   "ns.www.example.org.",
		"A +cookie":            "status: NOERROR",
		"AXFR":                 "Transfer failed",
	} {
		out, err := exec.CommandContext(t.Context(), dig, append([]string{"@" + host, "-p", port, "+norec", zone}, strings.Fields(args)...)...).CombinedOutput()
		require.NoError(t, err, "%s: %s", args, out)
		require.Contains(t, string(out), want, args)
		require.NotContains(t, string(out), "Warning", args)
	}
}

// Datagrams that are not queries are counted, too, and get a response if possible. But responses
// get none, or two servers would go on for ever.
func TestForeignDatagrams(t *testing.T) {
	s := server(t, Config{Table: newTable(t, 3, nil)})
	addr, stop := serve(t, s)
	defer stop()
	c, err := net.Dial("udp", addr)
	require.NoError(t, err)
	defer c.Close()
	query, err := newQuery(zone, dns.TypeA).Pack()
	require.NoError(t, err)
	response, update := slices.Clone(query), slices.Clone(query)
	response[2] |= 0x80
	update[2] = dns.OpcodeUpdate << 3
	for _, tt := range []struct {
		msg   []byte
		rcode int // -1: no response
	}{
		{nil, -1}, {query[:11], -1}, {response, -1}, {query[:12], dns.RcodeFormatError},
		{query[:len(query)-1], dns.RcodeFormatError}, {update, dns.RcodeNotImplemented},
		{slices.Concat(query, make([]byte, 1000)), dns.RcodeSuccess}, // trailing bytes do not matter
	} {
		_, err := c.Write(tt.msg)
		require.NoError(t, err)
		_, err = c.Write(query) // a valid query, which may be answered before or after it
		require.NoError(t, err)
		got := map[int]int{}
		for want := map[bool]int{true: 1, false: 2}[tt.rcode < 0]; want > 0; want-- {
			require.NoError(t, c.SetReadDeadline(time.Now().Add(time.Minute)))
			buf := make([]byte, 1500)
			_, err := c.Read(buf)
			require.NoError(t, err)
			got[int(buf[3]&0xf)]++
		}
		want := map[int]int{dns.RcodeSuccess: 1}
		if tt.rcode >= 0 {
			want[tt.rcode]++
		}
		require.Equal(t, want, got, "%x", tt.msg)
	}
	require.Equal(t, Stats{Answered: 8, Invalid: 5}, s.Stats())
}

// A client may send many queries over one connection without waiting for responses (RFC 7766,
// section 6.2.1.1), and gets them all.
func TestPipelining(t *testing.T) {
	addr, stop := start(t, Config{Table: newTable(t, 3, nil)})
	defer stop()
	c, err := dns.Dial("tcp", addr)
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.SetDeadline(time.Now().Add(time.Minute)))
	const n = 500
	go func() {
		for id := range uint16(n) {
			q := newQuery(zone, dns.TypeA)
			q.Id = id
			_ = c.WriteMsg(q)
		}
	}()
	for id := range uint16(n) {
		m, err := c.ReadMsg()
		require.NoError(t, err)
		require.Equal(t, id, m.Id)
	}
}

func TestRunEnds(t *testing.T) {
	defer goleak.VerifyNone(t)
	s := server(t, Config{Table: newTable(t, 1, nil)})
	conn, listener, err := Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	require.NoError(t, err)
	conn.Close()
	require.ErrorIs(t, s.Run(t.Context(), conn, listener), errSocket)
	_, err = listener.Accept()
	require.ErrorIs(t, err, net.ErrClosed)

	conn, listener, err = Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.NoError(t, s.Run(ctx, conn, listener), "done before it began")
}

// chanListener is a listener in memory.
type chanListener chan net.Conn

func (c chanListener) Accept() (net.Conn, error) {
	if conn, open := <-c; open {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (c chanListener) Close() error   { return nil }
func (c chanListener) Addr() net.Addr { return nil }

// idlePacketConn is a UDP socket that receives nothing.
type idlePacketConn struct{ net.Conn }

func (d idlePacketConn) ReadFrom(b []byte) (int, net.Addr, error) {
	n, err := d.Read(b)
	return n, nil, err
}
func (d idlePacketConn) WriteTo(b []byte, _ net.Addr) (int, error) { return len(b), nil }

// Idle connections do not keep clients waiting.
func TestSilentConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, in := server(t, Config{Table: newTable(t, 3, nil)}), make(chanListener)
		here, _ := net.Pipe()
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- s.Run(ctx, idlePacketConn{here}, in) }()
		began := time.Now()
		var client dns.Conn
		for range 2 * maxConns {
			var there net.Conn
			client.Conn, there = net.Pipe()
			in <- there
		}
		require.NoError(t, client.WriteMsg(newQuery(zone, dns.TypeA)))
		m, err := client.ReadMsg()
		require.NoError(t, err)
		require.Len(t, m.Answer, 3)
		require.Equal(t, began, time.Now(), "it did not wait for them")
		synctest.Wait() // until the server is in Accept again
		cancel()
		_, err = client.ReadMsg()
		require.ErrorIs(t, err, io.EOF)
		require.Equal(t, began, time.Now(), "it hangs up at once")
		<-time.After(time.Minute)
		require.Empty(t, done, "it waits for Accept")
		close(in)
		require.NoError(t, <-done)
	})
}

// BenchmarkLoopback counts queries over UDP on the loopback interface, client and
// server together.
func BenchmarkLoopback(b *testing.B) {
	addr, stop := start(b, Config{Table: newTable(b, 100, nil), Rate: 1_000_000_000})
	defer stop()
	q, err := newQuery(zone, dns.TypeA).Pack()
	require.NoError(b, err)
	b.SetParallelism(16)
	b.RunParallel(func(pb *testing.PB) {
		c, err := net.Dial("udp", addr)
		require.NoError(b, err)
		defer c.Close()
		buf := make([]byte, 1500)
		for pb.Next() {
			_, _ = c.Write(q)
			_ = c.SetReadDeadline(time.Now().Add(time.Second))
			_, _ = c.Read(buf)
		}
	})
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "queries/s")
}
