package nodetest_test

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
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A udpPair is two hosts with one UDP service, and a flow that is dialled at host0 and served by host1.
type udpPair struct {
	*nodetest.Cluster
	flow   net.Conn
	socket net.PacketConn // host1's
}

func newUDPPair(t *testing.T, service node.Service) *udpPair {
	service.Name = "udp"
	service.Port = 443
	p := &udpPair{Cluster: nodetest.New(t, 2, node.Config{Services: []node.Service{service}})}
	for i := range 2 {
		p.socket = p.ListenPacket(i, service.Port)
		go dprtest.ReplyWith(p.socket, p.Node(i).Status().ID)
	}
	p.WaitReady()
	time.Sleep(2 * time.Second) // Each router's check sees the socket.
	p.Node(0).Drain(node.StopServing)
	var err error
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

// Nothing tells a UDP client that its server has gone, so Close tells the peers. But a restart of the command, beside a
// server that goes on, must move no session.
func TestCloseMovesTheFlowsOfEndingServers(t *testing.T) {
	passes := func(netip.AddrPort) health.Check { return func(context.Context) error { return nil } }
	services := map[string]node.Service{
		"UDP":                 {Proto: dpr.UDP},
		"QUIC":                {QUIC: true},
		"a check that passes": {Proto: dpr.UDP, Check: passes},
	}
	for name, tt := range map[string]struct{ isCommand, closesSocket, moves bool }{
		"an embedder closes its socket": {closesSocket: true, moves: true},
		"an embedder leaves it open":    {moves: true},
		"the command's server has gone": {isCommand: true, closesSocket: true, moves: true},
		"the command's server goes on":  {isCommand: true},
	} {
		for kind, service := range services {
			bubble.Run(t, name+", "+kind, func(t *testing.T) {
				p := newUDPPair(t, service)
				if tt.isCommand {
					require.NoError(t, access.Supervisor(p.Node(1)).Reconfigure(access.Command{Config: p.Config(1)}.Source()))
				}
				if tt.closesSocket {
					require.NoError(t, p.socket.Close())
				}
				require.NoError(t, p.Node(1).Close())
				time.Sleep(200 * time.Millisecond)
				if tt.moves {
					require.Equal(t, map[string]int{"host0": 10}, p.askFor(time.Second))
					return
				}
				require.NotContains(t, p.askFor(time.Second), "host0")
				p.Restart(1)
				p.WaitReady()
				require.Equal(t, "host1", p.ask())
			})
		}
	}
}

func TestClosingASocketMovesItsFlows(t *testing.T) {
	for name, service := range map[string]node.Service{"UDP": {Proto: dpr.UDP}, "QUIC": {QUIC: true}} {
		bubble.Run(t, name, func(t *testing.T) {
			p := newUDPPair(t, service)
			p.Node(1).Drain(node.StopServing)
			require.Equal(t, map[string]int{"host1": 50}, p.askFor(5*time.Second), "a drain moves no answered flow")
			require.NoError(t, p.socket.Close())
			time.Sleep(1500 * time.Millisecond) // The router looks for the socket once a second.
			require.Equal(t, "host0", p.ask())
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
