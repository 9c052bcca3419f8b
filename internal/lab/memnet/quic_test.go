package memnet

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A datagram that begins with this byte gets no answer.
const ignored = 0xff

// replyWith answers datagrams with a name, until the socket is closed.
func replyWith(socket net.PacketConn, name string) {
	for b := make([]byte, 1); ; {
		_, from, err := socket.ReadFrom(b)
		if err != nil {
			return
		}
		if b[0] != ignored {
			_, _ = socket.WriteTo([]byte(name), from)
		}
	}
}

// A udpPair is two hosts with one UDP service, and a flow that is dialled at host0 and served by host1.
type udpPair struct {
	*nodetest.Cluster
	flow   net.Conn
	socket net.PacketConn // host1's
}

func newUDPPair(t *testing.T, service node.Service) *udpPair {
	logtest.Expect(t, logtest.ServerDown)
	service.Name = "udp"
	service.Port = 443
	// This check always passes, so only the node can tell that a socket is closed.
	service.Check = func(netip.AddrPort) health.Check { return func(context.Context) error { return nil } }
	p := &udpPair{Cluster: nodetest.New(t, 2, node.Config{Services: []node.Service{service}})}
	var err error
	for i := range 2 {
		p.socket, err = p.Node(i).ListenPacket("udp")
		require.NoError(t, err)
		go replyWith(p.socket, p.Node(i).Status().ID)
	}
	p.WaitReady()
	p.Node(0).Drain(node.StopServing)
	p.flow, err = p.Dial(t.Context(), "udp", "host0:443")
	require.NoError(t, err)
	require.Equal(t, "host1", p.ask())
	p.Node(0).Drain(0)
	p.WaitReady()
	return p
}

// ask returns who answers the flow's next datagram, or "".
func (p *udpPair) ask() string {
	_, _ = p.flow.Write([]byte{0})
	_ = p.flow.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
	name := make([]byte, 16)
	size, _ := p.flow.Read(name)
	return string(name[:size])
}

// askFor asks ten times a second, and returns how often each host has answered.
func (p *udpPair) askFor(d time.Duration) map[string]int {
	answers := make(map[string]int)
	for range d / (100 * time.Millisecond) {
		answers[p.ask()]++
		time.Sleep(100 * time.Millisecond)
	}
	return answers
}

func (p *udpPair) shutDown(deadline time.Duration) <-chan error {
	stopped := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), deadline)
		defer cancel()
		stopped <- p.Node(1).Shutdown(ctx)
	}()
	return stopped
}

// No peer knows a QUIC connection, so Shutdown leaves its flow where it is. The flow moves once its socket is closed,
// whoever closes it, since its client may open the next connection from the same port.
func TestShutdownKeepsQUICFlows(t *testing.T) {
	const deadline = 20 * time.Second
	for name, test := range map[string]struct {
		end  func(*udpPair)
		want error
	}{
		"the server closes its socket": {end: func(p *udpPair) { p.socket.Close() }},
		"the client falls silent":      {end: func(*udpPair) {}},
		"the deadline passes":          {end: func(p *udpPair) { p.askFor(deadline - 5*time.Second) }, want: context.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newUDPPair(t, node.Service{QUIC: true})
				stopped := p.shutDown(deadline)
				require.Equal(t, map[string]int{"host1": 50}, p.askFor(5*time.Second))
				require.Empty(t, stopped)

				test.end(p)
				require.ErrorIs(t, <-stopped, test.want)
				time.Sleep(time.Second)
				require.Equal(t, "host0", p.ask())
			})
		})
	}
	t.Run("control: plain UDP moves at once", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			p := newUDPPair(t, node.Service{Proto: dpr.UDP})
			stopped := p.shutDown(deadline)
			require.NotContains(t, p.askFor(time.Second), "")
			require.Equal(t, "host0", p.ask())
			require.NoError(t, <-stopped)
		})
	})
}

// A flow that was not redirected does not need the router, but it needs the socket that Shutdown closes.
func TestShutdownWaitsForOwnQUICClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newUDPPair(t, node.Service{QUIC: true})
		p.Node(1).Drain(node.StopRedirecting)
		var err error
		p.flow, err = p.Dial(t.Context(), "udp", "host1:443")
		require.NoError(t, err)
		require.Equal(t, "host1", p.ask())

		stopped := p.shutDown(time.Minute)
		require.Equal(t, map[string]int{"host1": 100}, p.askFor(10*time.Second))
		require.NoError(t, <-stopped)
	})
}

// Datagrams that the server ignores are no connections, and must not hold up its host.
func TestShutdownIgnoresUnansweredQUICFlows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newUDPPair(t, node.Service{QUIC: true})
		p.Node(1).Drain(node.StopRedirecting)
		junk, err := p.Dial(t.Context(), "udp", "host1:443")
		require.NoError(t, err)
		sendFor := func(d time.Duration) {
			for range d / (100 * time.Millisecond) {
				_, _ = junk.Write([]byte{ignored})
				time.Sleep(100 * time.Millisecond)
			}
		}
		sendFor(time.Second)

		stopped := p.shutDown(10 * time.Second)
		sendFor(11 * time.Second)
		require.NoError(t, <-stopped)
	})
}

func TestClosingASocketMovesItsFlows(t *testing.T) {
	for name, service := range map[string]node.Service{"UDP": {Proto: dpr.UDP}, "QUIC": {QUIC: true}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newUDPPair(t, service)
				p.Node(1).Drain(node.StopServing)
				require.Equal(t, map[string]int{"host1": 50}, p.askFor(5*time.Second), "a drain moves no answered flow")
				require.NoError(t, p.socket.Close())
				time.Sleep(500 * time.Millisecond)
				require.Equal(t, "host0", p.ask())
			})
		})
	}
}

// A QUIC service remembers a client's host even without persistence. But only persistence keeps it there in a drain.
func TestDrainMovesQUICClientsWithoutPersistence(t *testing.T) {
	for persistence, want := range map[time.Duration]string{0: "host0", time.Minute: "host1"} {
		synctest.Test(t, func(t *testing.T) {
			p := newUDPPair(t, node.Service{QUIC: true, Persistence: persistence})
			client := p.NewClient()
			askFromNewPort := func() string {
				var err error
				p.flow, err = client.Dial(t.Context(), "udp", "host0:443")
				require.NoError(t, err)
				return p.ask()
			}
			p.Node(0).Drain(node.StopServing)
			require.Equal(t, "host1", askFromNewPort())
			p.Node(0).Drain(0)
			p.WaitReady()
			require.Equal(t, "host1", askFromNewPort(), "although host0 has fewer flows")

			p.Node(1).Drain(node.StopServing)
			time.Sleep(time.Second)
			require.Equal(t, want, askFromNewPort(), "with a persistence of %v", persistence)
		})
	}
}
