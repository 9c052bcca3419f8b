package realnet

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// The protocol between the tests' clients and servers: the server sends its one-byte name as soon as it
// has accepted. The client then sends requests, each a one-byte operation and an eight-byte size.
const (
	opDownload = 'D' // size bytes of stream follow, then their SHA-256 as sent
	opUpload   = 'U' // the client sends size bytes, the server their SHA-256 as received
	opEcho     = 'E' // the client sends size bytes, the server the same
	opClose    = 'C' // the server closes the connection
	nameLen    = 1
)

// stream returns size bytes with no repeating pattern.
func stream(size int64) io.Reader {
	return io.LimitReader(rand.NewChaCha8([32]byte{1, 2, 3}), size)
}

// randomBytes returns a whole stream.
func randomBytes(size int64) []byte {
	b, _ := io.ReadAll(stream(size)) // it never fails
	return b
}

// A server serves a port of a host.
type server struct {
	listener net.Listener
	stalled  atomic.Int64 // the longest stall of an upload, in ns
	close    func()       // ends the server and its connections

	mu    sync.Mutex
	conns map[net.Conn]bool // those that are open
}

// serve starts a server on a TCP port of all the host's addresses, until the test
// ends.
func (h *host) serve(t *testing.T, port uint16) *server {
	t.Helper()
	any := netip.IPv4Unspecified()
	if h.addr.Is6() {
		any = netip.IPv6Unspecified()
	}
	return h.serveAt(t, netip.AddrPortFrom(any, port))
}

// serveAt starts a server at an address of the host, until the test ends.
func (h *host) serveAt(t *testing.T, at netip.AddrPort) *server {
	t.Helper()
	s := &server{listener: h.ListenForTest(t, "tcp", at.String()), conns: make(map[net.Conn]bool)}
	s.close = lab.ServeForTest(context.Background(), t, s.listener, func(c net.Conn) { s.track(c, h.Name()) })
	h.servers = append(h.servers, s)
	return s
}

// track serves a connection, and lists it for as long as it is open.
func (s *server) track(c net.Conn, name string) {
	s.mu.Lock()
	s.conns[c] = true
	s.mu.Unlock()
	_ = s.serveConn(c, name)
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
	c.Close()
}

func (s *server) closeConns() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		c.Close()
	}
}

// serveConn serves one connection until its client ends it.
func (s *server) serveConn(c net.Conn, name string) error {
	if _, err := io.WriteString(c, name[:nameLen]); err != nil {
		return err
	}
	for {
		var request [9]byte
		if _, err := io.ReadFull(c, request[:]); err != nil {
			return err
		}
		size := int64(binary.BigEndian.Uint64(request[1:]))
		sum := sha256.New()
		var err error
		switch request[0] {
		case opDownload:
			_, err = io.Copy(io.MultiWriter(c, sum), stream(size))
		case opUpload:
			in := watch(c)
			_, err = io.CopyN(sum, in, size)
			s.stalled.Store(max(s.stalled.Load(), int64(in.longest)))
		case opEcho:
			_, err = io.CopyN(c, c, size)
			sum = nil
		case opClose:
			return nil
		}
		if err == nil && sum != nil {
			_, err = c.Write(sum.Sum(nil))
		}
		if err != nil {
			return err
		}
	}
}

// conn is a client's connection.
type conn struct {
	*net.TCPConn
	served string // the name of the host that serves it
}

// dial connects and reads the name of the serving host.
func dial(from *lab.Host, to netip.AddrPort) (*conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	c, err := from.DialFromOwnPort(ctx, "tcp", to.String())
	if err != nil {
		return nil, err
	}
	return readName(c)
}

// readName reads the name of the host that serves a new connection. It closes the connection if that fails.
func readName(c net.Conn) (*conn, error) {
	var name [nameLen]byte
	err := c.SetDeadline(time.Now().Add(5 * limit)) // transfers are slow under the race detector
	if err == nil {
		_, err = io.ReadFull(c, name[:])
	}
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return &conn{c.(*net.TCPConn), string(name[:])}, nil
}

// mustDial is like dial, but fails the test on an error. The connection lasts until the test ends.
func mustDial(t *testing.T, from *lab.Host, to netip.AddrPort) *conn {
	t.Helper()
	c, err := dial(from, to)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// servedBy dials until a host of that name serves, and returns that connection. Another host may serve first,
// since a router that is starting or late leaves connections where they are. But every dial must succeed.
func servedBy(t *testing.T, from *lab.Host, to netip.AddrPort, name string) *conn {
	t.Helper()
	for range polls(t, "served by "+name) {
		c, err := dial(from, to)
		require.NoError(t, err, "while waiting for a connection that %s serves", name)
		if c.served == name {
			t.Cleanup(func() { c.Close() })
			return c
		}
		c.Close()
	}
	return nil
}

// awaitServer dials until a connection is not refused. A host that redirects needs a moment to learn that a
// server has closed its listener.
func awaitServer(t *testing.T, from *lab.Host, to netip.AddrPort) {
	t.Helper()
	for range polls(t, "a server accepts") {
		c, err := dial(from, to)
		if !errors.Is(err, unix.ECONNREFUSED) && !isReset(err) { // a listener that closes resets those in its queue
			require.NoError(t, err)
			require.NoError(t, c.Close())
			return
		}
	}
}

func (c *conn) request(op byte, size int64) error {
	_, err := c.Write(binary.BigEndian.AppendUint64([]byte{op}, uint64(size)))
	return err
}

// download requests size bytes and requires that they arrive intact. It returns the longest stall.
func (c *conn) download(t *testing.T, size int64) time.Duration {
	t.Helper()
	require.NoError(t, c.request(opDownload, size))
	sum, in := sha256.New(), watch(c)
	_, err := io.CopyN(sum, in, size)
	require.NoError(t, err)
	c.requireSum(t, sum.Sum(nil))
	return in.longest
}

// upload sends size bytes and requires that they arrive intact.
func (c *conn) upload(t *testing.T, size int64) {
	t.Helper()
	require.NoError(t, c.request(opUpload, size))
	sum := sha256.New()
	_, err := io.Copy(io.MultiWriter(c, sum), stream(size))
	require.NoError(t, err)
	c.requireSum(t, sum.Sum(nil))
}

func (c *conn) requireSum(t *testing.T, want []byte) {
	t.Helper()
	got := make([]byte, sha256.Size)
	_, err := io.ReadFull(c, got)
	require.NoError(t, err)
	require.Equal(t, want, got, "SHA-256")
}

// echo sends a little and returns an error unless it comes back.
func (c *conn) echo() error {
	want := []byte("there and back")
	if err := c.request(opEcho, int64(len(want))); err != nil {
		return err
	}
	if _, err := c.Write(want); err != nil {
		return err
	}
	got := make([]byte, len(want))
	if _, err := io.ReadFull(c, got); err != nil {
		return err
	}
	if !bytes.Equal(want, got) {
		return errors.New("echo is not what was sent")
	}
	return nil
}

// info is what the client's kernel knows of the connection.
func (c *conn) info(t *testing.T) *unix.TCPInfo {
	t.Helper()
	info, err := lab.TCPInfo(c.TCPConn)
	require.NoError(t, err)
	return info
}

func (c *conn) local() netip.AddrPort { return c.LocalAddr().(*net.TCPAddr).AddrPort() }

// A watched reader records how long it has stalled.
type watched struct {
	io.Reader
	last    time.Time
	longest time.Duration
}

func watch(r io.Reader) *watched { return &watched{Reader: r, last: time.Now()} }

func (w *watched) Read(b []byte) (int, error) {
	n, err := w.Reader.Read(b)
	now := time.Now()
	w.longest, w.last = max(w.longest, now.Sub(w.last)), now
	return n, err
}
