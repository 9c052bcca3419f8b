package node

import (
	"net"
	"net/http"
	"net/netip"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
	"weak"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/util/upgrade"
)

// ShouldClose reports whether a server should end a TCP connection that it has accepted. That is so once this node has
// closed its listeners for a stop, and while the host that the client has dialled stops, unless the connection
// survives that. The server should finish the request in hand, tell the client to reconnect if its protocol can, and
// close the connection. It should also ask about its idle connections from time to time, or they hold up the stop.
//
// c may be a wrapper, such as a [*crypto/tls.Conn], if it has the socket's own addresses. It need not come from
// [Node.Listen]. ShouldClose takes no lock, and is cheap enough for each request.
func (n *Node) ShouldClose(c net.Conn) bool { return n.shouldClose(innerTuple(c)) }

func (n *Node) shouldClose(inner dpr.FlowKey) bool {
	return n.sockets.listening.Err() != nil || n.servers.isAwaitedByPeer(inner)
}

// Wrap returns a handler that calls next, and ends connections of HTTP/1 and HTTP/2 gracefully when a host stops. If next
// is nil, it is [http.DefaultServeMux]. next gets the server's own ResponseWriter and Request.
//
// While [Node.ShouldClose] is true of a connection, its responses have "Connection: close" (RFC 9112, section 9.6), which
// for HTTP/2 is a GOAWAY (RFC 9113, section 6.8). The client then dials again for its next request. If the last response
// has been delivered, and no request follows for a good two seconds, the connection is idle, and the node closes it.
// A request may cross that close. That includes HTTP/2, since net/http cannot send a GOAWAY on one idle connection.
//
// A connection is never idle after a request with the header Upgrade or the method CONNECT, since its handler may have
// hijacked it. Offers of h2c and TLS do not count. The owner of such a connection, and a handler that streams without
// end, must end it themselves.
//
// Wrap must be the outermost handler, and must see all requests at its ports, with the addresses of their sockets. A
// connection at such a port that has brought it no request counts as idle after as long a silence. So does a
// connection of any service over which neither end has ever sent a byte. The handler of golang.org/x/net/http2/h2c is
// really a server, and belongs outside of Wrap.
func (n *Node) Wrap(next http.Handler) http.Handler {
	if next == nil {
		next = http.DefaultServeMux
	}
	n.servers.web.isInUse.Store(true)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := n.servers.web.find(r)
		if c == nil {
			next.ServeHTTP(w, r)
			return
		}
		mayHijack := c.isHTTP1 && upgrade.IsRequested(r)
		c.requests.Add(1)
		defer c.endRequest(mayHijack)
		if !mayHijack && n.shouldClose(c.inner) { // An upgrade needs the header for itself.
			w.Header().Set("Connection", "close")
		}
		next.ServeHTTP(w, r)
	})
}

// webConns is what Wrap knows of the program's connections. Only a connection's first request writes to shared memory.
type webConns struct {
	isInUse atomic.Bool // Wrap has been called
	ports   sync.Map    // has each local port at which a request has come
	byTuple sync.Map    // a *webConn for each inner tuple
	// byClient has the latest *webConn for each http.Request.RemoteAddr. Parsing that would double Wrap's time.
	byClient sync.Map
}

// A webConn is a connection that has had a request.
type webConn struct {
	// A handler learns neither which connection a request has come by, nor when that ends. But each socket has an object
	// of its own for its local address, so that object stands for the connection, and the record lasts as long.
	identity weak.Pointer[net.TCPAddr]
	inner    dpr.FlowKey
	isHTTP1  bool
	began    time.Time

	requests      atomic.Int32 // how many handlers are running
	lastEnd       atomic.Int64 // when a handler has last returned, in nanoseconds since began
	mayBeHijacked atomic.Bool  // by the last handler; a further request disproves that
}

// find returns the record of a request's connection, or nil if that is no TCP connection.
func (s *webConns) find(r *http.Request) *webConn {
	local, _ := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	if local == nil {
		return nil
	}
	remote := r.RemoteAddr
	if found, isKnown := s.byClient.Load(remote); isKnown && found.(*webConn).identity.Value() == local {
		return found.(*webConn)
	}
	client, err := netip.ParseAddrPort(remote)
	if err != nil {
		return nil
	}

	fresh := &webConn{
		identity: weak.Make(local),
		inner:    dpr.FlowKey{Client: plainEnd(client), Frontend: plainEnd(local.AddrPort())},
		isHTTP1:  r.ProtoMajor == 1,
		began:    time.Now(),
	}
	c := s.loadOrStore(fresh)
	if c == fresh {
		s.byClient.Store(remote, c)
		s.ports.LoadOrStore(c.inner.Frontend.Port(), true)
		forget := func(c *webConn) {
			s.byClient.CompareAndDelete(remote, c)
			s.byTuple.CompareAndDelete(c.inner, c)
		}
		runtime.AddCleanup(local, forget, c)
	}
	return c
}

// loadOrStore adds a record to byTuple, unless its connection has one. It returns the record that counts.
func (s *webConns) loadOrStore(c *webConn) *webConn {
	for {
		found, _ := s.byTuple.LoadOrStore(c.inner, c)
		if known := found.(*webConn); known.identity == c.identity {
			return known
		}
		s.byTuple.CompareAndDelete(c.inner, found) // It is that of an earlier connection with the same ends.
	}
}

func (c *webConn) endRequest(mayHaveHijacked bool) {
	c.mayBeHijacked.Store(mayHaveHijacked)
	c.lastEnd.Store(int64(time.Since(c.began)))
	c.requests.Add(-1) // This comes last, so that isIdle sees the rest.
}

// requestPause is how long Wrap waits for a further request. It is no round number, since each client that polls at this
// interval would send just as its connection is closed.
const requestPause = 2300 * time.Millisecond

// isIdle reports whether Wrap knows that no client waits on a connection, and that none is about to use it. The next
// request of a busy client could cross the connection's end, so such a client is left to "Connection: close".
func (s *webConns) isIdle(inner dpr.FlowKey, traffic flowstate.Traffic) bool {
	if !s.isInUse.Load() || traffic.IsSending {
		return false
	}
	isSilent := traffic.Silence >= requestPause
	found, hasHadRequest := s.byTuple.Load(inner)
	if !hasHadRequest {
		// Browsers open connections in advance. Wrap does not know a port before the first request there.
		_, isAtWrappedPort := s.ports.Load(inner.Frontend.Port())
		awaitsFirstRequest := isAtWrappedPort || traffic.IsUnused
		return isSilent && awaitsFirstRequest
	}

	c := found.(*webConn)
	if c.requests.Load() > 0 || c.mayBeHijacked.Load() {
		return false
	}
	// With HTTP/1, recent data is the head of the next request, or the tail of the last response. HTTP/2 also has pings.
	if c.isHTTP1 && !isSilent {
		return false
	}
	return time.Since(c.began)-time.Duration(c.lastEnd.Load()) >= requestPause
}
