package node_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/tracking"
)

// nowhere is a tunnel, or any other part, that never receives anything.
type nowhere struct{ closed chan struct{} }

func (n nowhere) Read([]dpr.Packet) (int, error)       { <-n.closed; return 0, os.ErrClosed }
func (n nowhere) Write(pkts []dpr.Packet) (int, error) { return len(pkts), nil }

func (n nowhere) ReadFromUDPAddrPort([]byte) (int, netip.AddrPort, error) {
	<-n.closed
	return 0, netip.AddrPort{}, net.ErrClosed
}
func (n nowhere) WriteToUDPAddrPort(b []byte, _ netip.AddrPort) (int, error) { return len(b), nil }

func (n nowhere) Accept() (net.Conn, error)                              { <-n.closed; return nil, net.ErrClosed }
func (n nowhere) Addr() net.Addr                                         { return new(net.TCPAddr) }
func (n nowhere) SetPeers([]dpr.Peer) error                              { return nil }
func (n nowhere) SetKeys(...gue.Key) error                               { return nil }
func (n nowhere) Stats() (none gue.Stats)                                { return none }
func (n nowhere) dial(context.Context, netip.AddrPort) (net.Conn, error) { return nil, net.ErrClosed }

func (n nowhere) Close() error {
	select {
	case <-n.closed:
	default:
		close(n.closed)
	}
	return nil
}

// shortPeriod is the report period of a node without peers.
const shortPeriod = 50 * time.Millisecond

// alone returns the parts of a node without peers.
func alone() (node.Config, node.Host) {
	n := nowhere{make(chan struct{})}
	return node.Config{
			ID:       "a",
			Addr:     netip.MustParseAddr("198.18.0.1"),
			Services: []node.Service{{Name: "web", Port: 80}},
			Report:   []netip.AddrPort{netip.MustParseAddrPort("198.18.0.2:6082")},
			Period:   shortPeriod,
		}, node.Host{
			Device: n, Replies: n, Tunnel: n, Reports: n, Listener: n, Dial: n.dial,
		}.On(datapathtest.Idle{})
}

// counting is a kernel that counts connections.
type counting struct {
	datapathtest.Idle
	sockets tracking.Sockets
}

func (c counting) Sockets(string) tracking.Sockets { return c.sockets }

// lonely is a node whose host counts sockets as given.
func lonely(t *testing.T, sockets tracking.Sockets) *node.Node {
	t.Helper()
	cfg, host := alone()
	host = host.On(counting{sockets: sockets})
	n, err := node.New(cfg, host)
	require.NoError(t, err)
	t.Cleanup(func() {
		ended, cancel := context.WithCancel(context.Background())
		cancel()
		require.NoError(t, n.Run(ended))
	})
	return n
}

func TestWrapCountsWhereTheKernelDoesNot(t *testing.T) {
	tests := map[string]struct {
		sockets tracking.Sockets
		wraps   bool
	}{
		"no kernel":     {tracking.Sockets{}, true},
		"kernel polled": {tracking.Sockets{Live: new(atomic.Int32)}, true},
		"kernel counts": {tracking.Sockets{Live: new(atomic.Int32), Opened: new(atomic.Uint32)}, false},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			n := lonely(t, tt.sockets)
			for range 2 { // both listeners of a service count
				plain, err := net.Listen("tcp", "127.0.0.1:0")
				require.NoError(t, err)
				ln := n.Wrap("web", plain)
				require.Equal(t, tt.wraps, ln != plain)
				c, client := accept(t, ln)
				n.Engine().Tick(time.Now())
				require.Equal(t, tt.wraps, n.Status().Services["web"].Conns == 1)
				require.NoError(t, client.Close())
				require.NoError(t, c.Close())
				require.ErrorIs(t, c.Close(), net.ErrClosed, "counted once")
				n.Engine().Tick(time.Now())
				require.Zero(t, n.Status().Services["web"].Conns)
				require.NoError(t, ln.Close())
				_, err = ln.Accept()
				require.ErrorIs(t, err, net.ErrClosed)
			}
			require.Nil(t, n.Wrap("other", nil), "a service that is not this host's")
		})
	}
}

// A mistyped service name is logged, because peers would not see that listener's load.
func TestWrapSaysWhatIsNotCounted(t *testing.T) {
	var log bytes.Buffer
	cfg, host := alone()
	cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
	n, err := node.New(cfg, host)
	require.NoError(t, err)
	plain, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.True(t, plain == n.Wrap("wbe", plain))
	require.Contains(t, log.String(), "service=wbe")
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	require.NoError(t, errors.Join(n.Run(ended), plain.Close()))
}

// A counted connection keeps the methods of *net.TCPConn that servers use.
func TestWrappedConnection(t *testing.T) {
	n := lonely(t, tracking.Sockets{})
	plain, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ln := n.Wrap("web", plain)
	c, client := accept(t, ln)
	file, err := os.Open("wrap_test.go")
	require.NoError(t, err)
	size, err := c.(io.ReaderFrom).ReadFrom(file)
	require.NoError(t, err)
	require.NoError(t, c.(interface{ CloseWrite() error }).CloseWrite())
	got, err := io.ReadAll(client)
	require.NoError(t, err)
	require.Len(t, got, int(size))
	require.NoError(t, errors.Join(file.Close(), c.Close(), client.Close(), ln.Close()))
}

// accept dials the listener and returns both ends.
func accept(t *testing.T, ln net.Listener) (c, client net.Conn) {
	t.Helper()
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	c, err = ln.Accept()
	require.NoError(t, err)
	return c, client
}

func TestDrainedWaitsForConnections(t *testing.T) {
	t.Parallel()
	n := lonely(t, tracking.Sockets{})
	plain, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ln := n.Wrap("web", plain)
	c, client := accept(t, ln)
	n.Engine().Tick(time.Now())
	n.Drain(node.TakeNothing)

	ctx, cancel := context.WithTimeout(t.Context(), 5*shortPeriod)
	defer cancel()
	require.ErrorIs(t, n.Drained(ctx), context.DeadlineExceeded)
	require.NoError(t, errors.Join(c.Close(), client.Close(), ln.Close()))
	n.Engine().Tick(time.Now())
	require.NoError(t, n.Drained(t.Context()))
}
