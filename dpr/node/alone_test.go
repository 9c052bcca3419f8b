package node_test

import (
	"context"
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
		}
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

func TestDrainedWaitsForConnections(t *testing.T) {
	t.Parallel()
	live := new(atomic.Int32)
	n := lonely(t, tracking.Sockets{Live: live})
	live.Store(1)
	n.Engine().Tick(time.Now())
	n.Drain(node.TakeNothing)

	ctx, cancel := context.WithTimeout(t.Context(), 5*shortPeriod)
	defer cancel()
	require.ErrorIs(t, n.Drained(ctx), context.DeadlineExceeded)
	live.Store(0)
	n.Engine().Tick(time.Now())
	require.NoError(t, n.Drained(t.Context()))
}
