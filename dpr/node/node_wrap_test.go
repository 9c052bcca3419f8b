package node

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
)

// requestFrom returns a request as a server makes it for a new connection.
func requestFrom(client netip.AddrPort) *http.Request {
	local := net.TCPAddrFromAddrPort(netip.AddrPortFrom(client.Addr().Next(), 80))
	ctx := context.WithValue(context.Background(), http.LocalAddrContextKey, local)
	r := httptest.NewRequestWithContext(ctx, http.MethodGet, "/", nil)
	r.Header.Set("Accept", "*/*")
	r.RemoteAddr = client.String()
	return r
}

var doNothing = http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})

func TestWrapAllocatesOnlyForAConnectionsFirstRequest(t *testing.T) {
	handler := (&Node{sockets: newSocketSet()}).Wrap(doNothing)
	r := requestFrom(netip.MustParseAddrPort("[2001:db8::1]:40000"))
	require.Zero(t, testing.AllocsPerRun(100, func() { handler.ServeHTTP(nil, r) }))
}

func TestWrapForgetsEndedConnections(t *testing.T) {
	n := &Node{sockets: newSocketSet()}
	server := httptest.NewServer(n.Wrap(doNothing))
	defer server.Close()
	knowsAny := func() bool {
		runtime.GC()
		for range n.servers.web.byTuple.Range {
			return true
		}
		for range n.servers.web.byClient.Range {
			return true
		}
		return false
	}
	c, err := net.Dial("tcp", server.Listener.Addr().String())
	require.NoError(t, err)
	require.NoError(t, httptest.NewRequest(http.MethodGet, "/", nil).Write(c))
	_, err = c.Read(make([]byte, 1))
	require.NoError(t, err)
	require.True(t, knowsAny())
	require.NoError(t, c.Close())
	require.Eventually(t, func() bool { return !knowsAny() }, time.Minute, 10*time.Millisecond)
}

// A server has opened its own socket, so a stop resets its idle connections.
func TestWhichWrappedConnectionsAStopResets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &Node{sockets: newSocketSet()}
		handler := n.Wrap(doNothing)
		client := netip.MustParseAddrPort("192.0.2.1:40000")
		inner := dpr.FlowKey{Client: client, Frontend: netip.MustParseAddrPort("192.0.2.2:80")}
		silent := flowstate.Traffic{Silence: time.Minute}
		isSpared := n.servers.endIdleOrSpare()

		webSocket := requestFrom(client)
		webSocket.Header.Set("Upgrade", "websocket")
		handler.ServeHTTP(nil, webSocket)
		time.Sleep(time.Minute)
		require.True(t, isSpared(inner, silent))
		runtime.KeepAlive(webSocket)

		later := requestFrom(client)
		later.ProtoMajor = 2
		handler.ServeHTTP(nil, later)
		time.Sleep(time.Minute)
		require.False(t, isSpared(inner, flowstate.Traffic{}), "a connection of HTTP/2 has the same ends now, and only pings")
		require.True(t, isSpared(inner, flowstate.Traffic{Silence: time.Minute, IsSending: true}), "its client reads slowly")
		runtime.KeepAlive(later)
	})
}

func TestStopSparesWhatItsListenerHasNotAccepted(t *testing.T) {
	n := &Node{sockets: newSocketSet()}
	server := httptest.NewUnstartedServer(n.Wrap(doNothing))
	server.Listener = &listener{Listener: server.Listener, node: n}
	server.Start()
	defer server.Close()
	_, err := server.Client().Head(server.URL)
	require.NoError(t, err)
	ofFormerProgram := dpr.FlowKey{
		Client:   netip.MustParseAddrPort("192.0.2.1:40000"),
		Frontend: netip.MustParseAddrPort(server.Listener.Addr().String()),
	}
	require.True(t, n.servers.endIdleOrSpare()(ofFormerProgram, flowstate.Traffic{Silence: time.Minute}))
}

// BenchmarkWrap gives each goroutine a hundred connections, whose requests take turns.
func BenchmarkWrap(b *testing.B) {
	for family, client := range map[string]string{"IPv4": "198.51.100.123", "IPv6": "2001:db8:85a3:8d3:1319:8a2e:370:7348"} {
		b.Run(family, func(b *testing.B) {
			handler := (&Node{sockets: newSocketSet()}).Wrap(doNothing)
			var lastPort atomic.Uint32
			lastPort.Store(1 << 15)
			b.ReportAllocs()
			b.RunParallel(func(pb *testing.PB) {
				var requests [100]*http.Request
				for i := range requests {
					requests[i] = requestFrom(netip.AddrPortFrom(netip.MustParseAddr(client), uint16(lastPort.Add(1))))
				}
				for i := 0; pb.Next(); i++ {
					handler.ServeHTTP(nil, requests[i%len(requests)])
				}
			})
		})
	}
}
