package node_test

import (
	"context"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb/policies"
)

// loopbackConfig is that of a host that serves alone.
func loopbackConfig() node.Config {
	return node.Config{
		Keys: []string{"00112233445566778899aabbccddeeff"}, Services: []node.Service{{Name: "web"}},
		Addr: netip.MustParseAddr("127.0.0.1"), Logger: slog.New(slog.DiscardHandler),
	}
}

func startAlone(t *testing.T, cfg node.Config) *node.Node {
	n, err := node.Start(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, n.Close()) })
	require.Error(t, n.Status().Alone)
	return n
}

type nilTUN struct{ node.TUN }

// A host that would serve alone anyway still learns of its mistakes, which would otherwise show only in production.
func TestStartRefusesMistakes(t *testing.T) {
	mistakes := map[string]func(*node.Config){
		"Keys":               func(c *node.Config) { *c = node.Config{} },
		"Keys[0]":            func(c *node.Config) { c.Keys = []string{"short"} },
		"Addr":               func(c *node.Config) { c.RequireRouter = true },
		"Peers[0]":           func(c *node.Config) { c.Peers = []string{"http://a:b:c"} },
		"MaxFlows":           func(c *node.Config) { c.MaxFlows = -1 },
		"TUN":                func(c *node.Config) { c.TUN = (*nilTUN)(nil) },
		"Services[0].Policy": func(c *node.Config) { c.Services[0].Policy = (*policies.Maglev)(nil) },
		"Services[0].Port":   func(c *node.Config) { c.Services[0].MorePorts = []node.PortRange{{First: 80}} },
	}
	if runtime.GOOS == "linux" {
		mistakes["Interface"] = func(c *node.Config) {
			c.Addr, c.Interface, c.Services[0].Port = netip.MustParseAddr("198.18.0.1"), "nosuch", 80
		}
	}
	for field, spoil := range mistakes {
		cfg := loopbackConfig()
		spoil(&cfg)
		_, err := node.Start(cfg)
		var wrong node.FieldError
		require.ErrorAs(t, err, &wrong, field)
		require.Equal(t, field, wrong.Field())
	}
}

func TestAHostThatServesAloneTakesChanges(t *testing.T) {
	cfg := loopbackConfig()
	n := startAlone(t, cfg)
	ln, err := n.Listen("web")
	require.NoError(t, err)
	require.True(t, ln.Addr().(*net.TCPAddr).IP.IsLoopback(), "a server on a laptop is not exposed")

	first, second := freePort(t), freePort(t)
	cfg.Services = append(cfg.Services,
		node.Service{Name: "two", Port: first, MorePorts: []node.PortRange{{First: second}}}, node.Service{Name: "dns", Proto: dpr.UDP})
	require.NoError(t, n.Reconfigure(cfg))
	ln, err = n.Listen("two")
	require.NoError(t, err)
	at := func(port uint16) string { return "127.0.0.1:" + strconv.Itoa(int(port)) }
	for _, port := range []uint16{first, second} {
		client, err := net.Dial("tcp", at(port))
		require.NoError(t, err)
		requireServes(t, ln, client)
	}
	require.NoError(t, ln.Close())
	_, err = ln.Accept()
	require.ErrorIs(t, err, net.ErrClosed)

	taken, err := net.Listen("tcp", at(second))
	require.NoError(t, err, "all ports were closed")
	_, err = n.Listen("two")
	require.ErrorContains(t, err, at(second))
	require.NoError(t, taken.Close())
	_, err = n.Listen("two")
	require.NoError(t, err, "the failure has left no port open")

	socket, err := n.ListenPacket("dns")
	require.NoError(t, err)
	require.IsType(t, new(net.UDPConn), socket)
	cfg.ID = "another"
	require.ErrorContains(t, n.Reconfigure(cfg), "ID cannot change")
}

func TestBadInputNeverPanics(t *testing.T) {
	n := startAlone(t, loopbackConfig())
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	misuse := func() {
		for _, ctx := range []context.Context{nil, cancelled} {
			require.Error(t, n.WaitReady(ctx))
		}
		require.NoError(t, n.Wait(cancelled))
		require.Error(t, n.Reconfigure(node.Config{}))
		n.Drain(^node.Drain(0))
		_, err := n.Listen("")
		require.Error(t, err)
		_, err = n.ListenPacket("")
		require.Error(t, err)
		for _, ln := range []net.Listener{nil, (*net.TCPListener)(nil), new(net.TCPListener)} {
			_, err = n.Adopt("web", ln)
			require.Error(t, err)
		}
		for _, conn := range []net.PacketConn{nil, (*net.UDPConn)(nil), new(net.UDPConn)} {
			_, err = n.AdoptPacket("web", conn)
			require.Error(t, err)
		}
	}
	misuse()
	for _, ctx := range []context.Context{nil, t.Context()} {
		require.NoError(t, n.Shutdown(ctx))
		require.NoError(t, n.Close())
		require.NoError(t, n.Wait(ctx))
	}
	misuse()
	require.ErrorIs(t, n.Status().Alone, net.ErrClosed)
}

// The server has all the connections that it will take, so Serve cannot hand over the next one.
func TestServeEndsBehindAFullServer(t *testing.T) {
	n := startAlone(t, loopbackConfig())
	ln, err := n.Listen("web")
	require.NoError(t, err)
	started, closed, served := make(chan struct{}), make(chan struct{}), make(chan error)
	go func() {
		served <- n.Serve(ln, func(net.Listener) {
			close(started)
			<-closed
		})
	}()
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	defer client.Close()
	<-started
	require.NoError(t, n.Close())
	require.NoError(t, client.SetDeadline(time.Now().Add(time.Minute)))
	_, err = client.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	close(closed)
	require.NoError(t, <-served)
}
