package node_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// freePort returns an unused TCP port.
func freePort(t *testing.T) uint16 {
	ln, err := net.Listen("tcp", ":0")
	require.NoError(t, err)
	defer ln.Close()
	return ln.Addr().(*net.TCPAddr).AddrPort().Port()
}

// requireServes requires that ln accepts the client's connection and reads its data.
func requireServes(t *testing.T, ln net.Listener, client net.Conn) {
	t.Helper()
	c, err := ln.Accept()
	require.NoError(t, err)
	_, err = io.WriteString(client, "x")
	require.NoError(t, err)
	_, err = io.ReadFull(c, make([]byte, 1))
	require.NoError(t, err)
	require.NoError(t, c.Close())
	require.NoError(t, client.Close())
}

// If no router can run, the program still listens and serves, and one log line says why.
func TestListenWithoutARouter(t *testing.T) {
	log := logtest.New(t, "the host")
	port := freePort(t)
	m, err := node.Start(node.Config{
		Addr:     netip.MustParseAddr("127.0.0.1"),
		Services: []node.Service{{Name: "web", Port: port}},
		Peers:    []string{"198.18.0.2"},
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		NoPin:    true,
		Logger:   log.Logger(),
	})
	require.NoError(t, err)
	ln, err := m.Listen("web")
	require.NoError(t, err)
	client, err := net.Dial("tcp", netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), port).String())
	require.NoError(t, err)
	require.NotEmpty(t, m.Status().Alone)
	require.Error(t, m.WaitReady(t.Context()))
	c, err := ln.Accept()
	require.NoError(t, err)
	require.IsType(t, new(net.TCPConn), c)
	for range 200 { // enough for the closed ones to be forgotten
		short, err := net.Dial("tcp", client.RemoteAddr().String())
		require.NoError(t, err)
		requireServes(t, ln, short)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	require.ErrorIs(t, m.Shutdown(ctx), context.DeadlineExceeded, "a connection is open")
	_, err = ln.Accept()
	require.ErrorIs(t, err, net.ErrClosed)
	require.NoError(t, errors.Join(c.Close(), client.Close()))
	require.NoError(t, m.Shutdown(t.Context()))
	_, err = m.Listen("web")
	require.ErrorIs(t, err, net.ErrClosed)
	require.Equal(t, 2, strings.Count(log.String(), "\n"), log.String())
	require.Regexp(t, logtest.StopHeldUp+".* service=web", log.String())
	require.Contains(t, log.String(), "this host serves all its own clients")
}

func TestListenRefuses(t *testing.T) {
	busy, err := net.Listen("tcp", ":0")
	require.NoError(t, err)
	defer busy.Close()
	for want, service := range map[string]node.Service{
		"address already in use": {Port: busy.Addr().(*net.TCPAddr).AddrPort().Port()},
		"ListenPacket":           {Port: 7000, Proto: dpr.UDP},
	} {
		cfg, _ := singleNodeParts()
		cfg.Addr, cfg.Logger, service.Name = netip.MustParseAddr("127.0.0.1"), slog.New(slog.DiscardHandler), "web"
		cfg.Services = []node.Service{service}
		n, err := node.Start(cfg)
		if err == nil {
			defer n.Close()
			_, err = n.Listen("web")
		}
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, `"web"`)
	}
}

func TestAdoptRefuses(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	cfg, _ := singleNodeParts()
	cfg.Services, cfg.Logger = []node.Service{{Name: "web", Port: 1}}, slog.New(slog.DiscardHandler)
	cfg.Addr = netip.MustParseAddr("127.0.0.1")
	m, err := node.Start(cfg)
	require.NoError(t, err)
	_, err = m.Adopt("web", ln)
	require.ErrorContains(t, err, "does not have the socket's port")
	_, err = m.Adopt("wbe", ln)
	require.ErrorContains(t, err, `"wbe" is not among the services`)
	_, err = m.Adopt("web", struct{ net.Listener }{ln})
	require.ErrorContains(t, err, "adopt the *net.TCPListener")
	require.NoError(t, m.Close())
	require.NoError(t, ln.Close(), "it is still the caller's")
}

// A peer that is not running, or is blocked by a firewall, is logged soon after startup.
func TestPeersWithoutReportsAreLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := logtest.New(t, "the host")
		cfg, host := singleNodeParts()
		cfg.Logger = log.Logger()
		n, err := node.NewRouter(cfg, host)
		require.NoError(t, err)
		done := make(chan error)
		ctx, cancel := context.WithCancel(t.Context())
		go func() { done <- n.Run(ctx) }()
		<-time.After(9 * time.Second)
		early := log.String()
		<-time.After(time.Minute)
		late := log.String()
		cancel()
		require.NoError(t, <-done)
		require.NotContains(t, early, "peers-unheard")
		require.Equal(t, 1, strings.Count(late, `event=peers-unheard peers=[198.18.0.2] open="UDP port 6082, and UDP and TCP port 6080"`), late)
	})
}

// Servers look for the type: miekg/dns sets the source of its replies only on a *net.UDPConn.
func TestAdoptPacketReturnsTheSocket(t *testing.T) {
	cfg := loopbackConfig()
	cfg.Services = []node.Service{{Name: "dns", Proto: dpr.UDP}}
	n := startAlone(t, cfg)
	socket, err := net.ListenPacket("udp", "127.0.0.1:0")
	require.NoError(t, err)
	adopted, err := n.AdoptPacket("dns", socket)
	require.NoError(t, err)
	require.Same(t, socket, adopted)
	require.NoError(t, n.Close())
	require.ErrorIs(t, socket.Close(), net.ErrClosed, "the node has closed it")
}
