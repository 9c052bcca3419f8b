package endtoend

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// A connection is the client's end of one.
type connection struct {
	net.Conn
	entry, server string         // the names of the entry host and the serving host
	seen          netip.AddrPort // the client, as the server sees it
}

// clientTimeout is how long a client waits before its connection counts as hung. It is far longer than any
// pause that carom may cause, and shorter than TIME_WAIT.
const clientTimeout = 25 * time.Second

// dial connects the client to a host by TCP.
func (s *site) dial(to *host) (*connection, error) { return s.dialFrom("tcp", 0, to) }

// dialFrom connects a port of the client to a host. Other connections may have that port too. With 0 the
// kernel chooses one.
func (s *site) dialFrom(network string, port int, to *host) (*connection, error) {
	dialer := net.Dialer{Timeout: clientTimeout}
	if port != 0 {
		dialer.LocalAddr = map[string]net.Addr{"tcp": &net.TCPAddr{Port: port}, "udp": &net.UDPAddr{Port: port}}[network]
		dialer.Control = lab.EnableOption(unix.SOL_SOCKET, unix.SO_REUSEADDR)
	}
	conn, err := s.client.DialWith(context.Background(), &dialer, network, netip.AddrPortFrom(to.frontend, 80).String())
	if err != nil {
		return nil, err
	}
	c := &connection{Conn: conn, entry: to.Name()}
	if err := c.readGreeting(s.request); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// readGreeting learns who serves a new connection. A UDP server needs a request first.
func (c *connection) readGreeting(request string) error {
	_ = c.SetDeadline(time.Now().Add(clientTimeout))
	if c.isUDP() {
		request = cmp.Or(request, "hello")
	}
	if request != "" {
		if _, err := io.WriteString(c, request); err != nil {
			return err
		}
	}
	line, err := bufio.NewReaderSize(c, 128).ReadString('\n')
	if err != nil {
		return err
	}
	server, seen, _ := strings.Cut(strings.TrimSpace(line), " ")
	c.server = server
	if c.seen, err = netip.ParseAddrPort(seen); err != nil {
		return fmt.Errorf("the wrong server has replied: %q", line)
	}
	return nil
}

func (c *connection) isUDP() bool { return c.LocalAddr().Network() == "udp" }

func (c *connection) isRedirected() bool { return c.server != c.entry }

// dialled returns the address that the client has dialled.
func (c *connection) dialled() netip.Addr {
	return netip.MustParseAddrPort(c.RemoteAddr().String()).Addr()
}

// hasOtherPort reports whether the server sees another port than the client's.
func (c *connection) hasOtherPort() bool {
	return c.seen.Port() != netip.MustParseAddrPort(c.LocalAddr().String()).Port()
}

// needsCarom reports whether the connection's packets are forwarded or rewritten. That may be so although it is not
// redirected: the client's kernel now and then gives it the port of a connection to another host.
func (c *connection) needsCarom() bool { return c.isRedirected() || c.hasOtherPort() }

// exchange sends several full-size segments, or a datagram of several fragments, and compares what comes
// back.
func (c *connection) exchange() error {
	if c.isUDP() {
		return c.exchangeBytes(3000)
	}
	return c.exchangeBytes(20_000)
}

// exchangeBytes is exchange with a size. It reads only after it has sent everything, so that must fit the sockets' buffers.
func (c *connection) exchangeBytes(size int) error {
	prefix := ""
	if c.isUDP() {
		prefix = greeting(c.server, c.seen.String())
	}
	sent, got := make([]byte, size), make([]byte, len(prefix)+size)
	rand.Read(sent)
	sent[0] = quit + 1
	_ = c.SetDeadline(time.Now().Add(clientTimeout))
	_, err := c.Write(sent)
	if err == nil {
		_, err = io.ReadFull(c, got)
	}
	if err == nil && string(got) != prefix+string(sent) {
		err = errors.New("the data has changed on its way")
	}
	if err != nil {
		return fmt.Errorf("dialled at %s and served by %s, which sees %v: %w", c.entry, c.server, c.seen, err)
	}
	return nil
}

// closeByServer makes the server close a new connection first, so that its end stays in TIME_WAIT.
func (c *connection) closeByServer() error {
	defer c.Close()
	if _, err := c.Write([]byte{quit}); err != nil {
		return err
	}
	_, err := io.Copy(io.Discard, c)
	return err
}

// dialMany makes at least n connections to a host, one after the other, and uses each. None may fail. With
// routers a quarter of n must be redirected, and in the control none.
func (s *site) dialMany(to *host, n int, use func(*connection) error) {
	s.t.Helper()
	redirected := s.countRedirects(to, n, use)
	if s.control {
		require.Zero(s.t, redirected, "without routers")
		return
	}
	// A router that is still joining, or has fallen behind on a busy machine, serves all connections locally,
	// although "carom status" shows working paths.
	await(s.t, to.Name()+" redirects", func() (string, bool) {
		if redirected == 0 {
			redirected = s.countRedirects(to, n/4, use)
		}
		return "", redirected > 0
	})
	for more := 0; redirected < n/4; more += n / 4 {
		require.Less(s.t, more, 2*n, "too few connections are redirected")
		time.Sleep(500 * time.Millisecond)
		redirected += s.countRedirects(to, n/4, use)
	}
}

// countRedirects makes n connections as dialMany does, and returns how many were redirected.
func (s *site) countRedirects(to *host, n int, use func(*connection) error) int {
	s.t.Helper()
	served := map[string]int{}
	for made := range n {
		c, err := s.dial(to)
		require.NoError(s.t, err, "after %d connections, which were served by %v", made, served)
		require.NoError(s.t, use(c))
		served[c.server]++
	}
	s.t.Logf("%d of %d connections to %v were redirected: %v", n-served[to.Name()], n, to.frontend, served)
	return n - served[to.Name()]
}

// awaitRedirect dials a host until a peer serves. No connection may fail. They stay open until then, since a
// host that is no busier than its peers has no reason to redirect.
func (s *site) awaitRedirect(to *host) {
	s.t.Helper()
	var open []*connection
	defer func() {
		for _, c := range open {
			c.Close()
		}
	}()
	await(s.t, to.Name()+" redirects", func() (string, bool) {
		c := s.mustDial(to)
		open = append(open, c)
		return "", s.control || c.isRedirected()
	})
}

// awaitUDPRedirect begins UDP flows at a host until a peer serves one, or only one in the control. None may fail.
func (s *site) awaitUDPRedirect(to *host) {
	await(s.t, "a peer serves a UDP client of "+to.Name(), func() (string, bool) {
		return "", s.dialOnce("udp", to).isRedirected() || s.control
	})
}

// dialUntilServedBy dials a host until the named one serves, and returns that connection. No connection may fail. A host
// gets no connections until the paths to it have been probed, and that may be after it is up.
func (s *site) dialUntilServedBy(to *host, name string) (c *connection) {
	s.t.Helper()
	await(s.t, name+" serves a client of "+to.Name(), func() (string, bool) {
		c = s.mustDial(to)
		if c.server != name {
			c.Close()
		}
		return c.server, c.server == name
	})
	return c
}

// mustDial returns a connection to a host, which is closed when the test ends, at the latest.
func (s *site) mustDial(to *host) *connection {
	s.t.Helper()
	return s.mustDialBy("tcp", to)
}

func (s *site) mustDialBy(network string, to *host) *connection {
	s.t.Helper()
	c, err := s.dialFrom(network, 0, to)
	require.NoError(s.t, err, "%s to %v", network, to.frontend)
	s.t.Cleanup(func() { c.Close() })
	return c
}

// dialOnce makes a connection, closes it, and returns it.
func (s *site) dialOnce(network string, to *host) *connection {
	s.t.Helper()
	c := s.mustDialBy(network, to)
	require.NoError(s.t, c.Close())
	return c
}

// holdUntilRedirected holds new connections to a host until a peer serves one, or only one in the control.
func (s *site) holdUntilRedirected(network string, to *host) {
	s.t.Helper()
	await(s.t, fmt.Sprint("a peer serves ", network, " at ", to.frontend), func() (string, bool) {
		c := s.mustDialBy(network, to)
		require.NoError(s.t, s.hold(c))
		return "", s.control || c.isRedirected()
	})
}

// holdUntilServedBy holds new connections to a host until each of the named ones serves some. The control does not wait.
func (s *site) holdUntilServedBy(to *host, names ...string) {
	s.t.Helper()
	await(s.t, fmt.Sprint(names, " serve clients of ", to.frontend), func() (string, bool) {
		s.countRedirects(to, len(s.hosts), func(c *connection) error {
			names = slices.DeleteFunc(names, func(name string) bool { return name == c.server })
			return s.hold(c)
		})
		return fmt.Sprint(names, " have served none"), s.control || len(names) == 0
	})
}

// hold is a use for dialMany: the connection stays open, and must work until the situation ends.
func (s *site) hold(c *connection) error {
	s.held = append(s.held, c)
	s.t.Cleanup(func() { c.Close() })
	return c.exchange()
}

// holdAtEach holds at least n connections to each host, as dialMany makes them.
func (s *site) holdAtEach(n int) {
	s.t.Helper()
	for _, h := range s.hosts {
		s.dialMany(h, n, s.hold)
	}
}

// closeHeld closes the held connections that need not work any longer.
func (s *site) closeHeld(which func(*connection) bool) {
	for _, c := range s.held {
		if which(c) {
			c.Close()
		}
	}
	s.held = slices.DeleteFunc(s.held, which)
}

// exchangeOnAll uses all held connections. None may fail.
func (s *site) exchangeOnAll() {
	s.t.Helper()
	s.exchangeOn(s.held)
}

// exchangeWithoutRouters uses the held connections while no router runs. In user space, those that are redirected or
// have another port pause until then, by design.
func (s *site) exchangeWithoutRouters() {
	s.t.Helper()
	s.exchangeOn(slices.DeleteFunc(slices.Clone(s.held), func(c *connection) bool {
		return s.datapath == userspace && c.needsCarom()
	}))
}

// exchangeOn uses only some of the connections at once, since a UDP server's buffer is small.
func (s *site) exchangeOn(all []*connection) {
	s.t.Helper()
	for some := range slices.Chunk(all, 9) {
		require.NoError(s.t, lab.InParallel(len(some), func(i int) error { return some[i].exchange() }))
	}
}

// underLoad calls f while all held connections exchange data, and while new ones come and go at each host.
// None may fail.
func (s *site) underLoad(f func()) {
	s.t.Helper()
	ctx, stop := context.WithCancel(s.t.Context())
	errs := make([]error, len(s.held)+len(s.hosts))
	var clients sync.WaitGroup
	repeat := func(i int, work func() error) {
		clients.Go(func() {
			for errs[i] = work(); errs[i] == nil && ctx.Err() == nil; errs[i] = work() {
				time.Sleep(500 * time.Millisecond)
			}
		})
	}
	for i, c := range s.held {
		repeat(i, c.exchange)
	}
	for i, h := range s.hosts {
		repeat(len(s.held)+i, func() error {
			c, err := s.dial(h)
			if err != nil {
				return err
			}
			defer c.Close()
			return c.exchange()
		})
	}
	defer func() {
		stop()
		clients.Wait()
		require.NoError(s.t, errors.Join(errs...))
	}()
	f()
}
