package reports

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb"
)

// network is a broadcast domain in memory: datagrams to the address all go to every socket,
// including the sender's.
type network struct {
	mu     sync.Mutex
	socks  map[netip.AddrPort]*sock
	drop   func(from, to netip.AddrPort) bool
	onSend func(from netip.AddrPort, msg []byte) // sees each datagram sent
}

var broadcastAddr = netip.MustParseAddrPort("203.0.113.255:6082")

type sock struct {
	*dprtest.Inbox
	net  *network
	addr netip.AddrPort
}

func newNetwork() *network { return &network{socks: map[netip.AddrPort]*sock{}} }

func (n *network) listen(i int) *sock {
	s := &sock{Inbox: dprtest.NewInbox(1024), net: n, addr: netip.AddrPortFrom(node(i).Addr(), DefaultPort)}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.socks[s.addr] = s
	return s
}

func (s *sock) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	s.net.mu.Lock()
	defer s.net.mu.Unlock()
	if s.net.onSend != nil {
		s.net.onSend(s.addr, b)
	}
	reached := false
	for addr, peer := range s.net.socks {
		if to != broadcastAddr && to != addr {
			continue
		}
		reached = true
		if s.net.drop == nil || !s.net.drop(s.addr, addr) {
			peer.Queue <- dprtest.Datagram{From: s.addr, Data: bytes.Clone(b)}
		}
	}
	if !reached {
		return 0, errors.New("no route to host")
	}
	return len(b), nil
}

func (s *sock) Close() error {
	s.net.mu.Lock()
	defer s.net.mu.Unlock()
	if s.net.socks[s.addr] == s {
		delete(s.net.socks, s.addr)
	}
	return s.Inbox.Close()
}

// testHost is a running host.
type testHost struct {
	table       *Table
	broadcaster *Broadcaster
	conns       *atomic.Int32
	stop        func()
}

// startHost starts host i of the network, which is named h<i> and serves www. It stops with the test at the latest.
func startHost(t *testing.T, n *network, i int, change func(*BroadcasterConfig)) *testHost {
	t.Helper()
	conns := new(atomic.Int32)
	table := newTableFor(t, TableConfig{}, Self{
		ID: fmt.Sprint("h", i), Node: node(i), Services: []LocalService{{Name: "www", Conns: lb.GaugeOf(conns)}},
	})
	cfg := BroadcasterConfig{Keys: oneKey, Table: table, Conn: n.listen(i), To: []netip.AddrPort{broadcastAddr}, Logger: slog.New(slog.DiscardHandler)}
	if change != nil {
		change(&cfg)
	}
	broadcaster, err := NewBroadcaster(cfg)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- broadcaster.Run(ctx) }()
	stop := sync.OnceFunc(func() {
		cancel()
		assert.NoError(t, <-done) // OnceFunc would turn require's Goexit into a panic
	})
	t.Cleanup(stop)
	return &testHost{table, broadcaster, conns, stop}
}

func (s *testHost) states() string { return states(s.table, time.Now()) }
