package nodetest_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// collectors are three hosts with UDP servers, which record where each client's latest datagram has arrived.
type collectors struct {
	*nodetest.Cluster
	t *testing.T
	// answerAfter is how long a server takes to answer. With 0 it never does.
	answerAfter time.Duration
	sockets     [3]net.PacketConn

	mu     sync.Mutex
	hostOf map[string]int // by client
	moves  int            // how often a client has changed its host
}

func newCollectors(t *testing.T, answerAfter time.Duration) *collectors {
	cfg := node.Config{Services: []node.Service{{Name: "logs", Proto: dpr.UDP, Port: 514}}}
	c := &collectors{Cluster: nodetest.New(t, 3, cfg), t: t, answerAfter: answerAfter, hostOf: make(map[string]int)}
	for host := range 3 {
		c.collect(host)
	}
	c.WaitReady()
	return c
}

func (c *collectors) collect(host int) {
	conn := c.ListenPacket(host, 514)
	c.sockets[host] = conn
	go func() {
		for {
			_, client, err := conn.ReadFrom(make([]byte, 100))
			if err != nil {
				return
			}
			c.record(client.String(), host)
			if c.answerAfter > 0 {
				time.AfterFunc(c.answerAfter, func() { conn.WriteTo([]byte("answer"), client) })
			}
		}
	}()
}

func (c *collectors) record(client string, host int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if former, isKnown := c.hostOf[client]; isKnown && former != host {
		c.moves++
	}
	c.hostOf[client] = host
}

// addSenders starts clients, one after the other. Each sends four datagrams a second to the first host, for good.
func (c *collectors) addSenders(n int) {
	var running sync.WaitGroup
	ctx, stop := context.WithCancel(c.t.Context())
	c.t.Cleanup(func() {
		stop()
		running.Wait()
	})
	for range n {
		conn, err := c.Dial(ctx, "udp", "host0:514")
		require.NoError(c.t, err)
		running.Go(func() {
			for ctx.Err() == nil {
				fmt.Fprint(conn, "a line")
				time.Sleep(250 * time.Millisecond)
			}
		})
		time.Sleep(110 * time.Millisecond)
	}
}

// settle waits, and returns how many clients each host has, and how many have moved since the last call.
func (c *collectors) settle() (shares [3]int, moves int) {
	time.Sleep(8 * time.Second)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, host := range c.hostOf {
		shares[host]++
	}
	moves = c.moves
	c.moves = 0
	return shares, moves
}

func TestSendersReturnToAnEmptiedHost(t *testing.T) {
	drain := func(c *collectors, host int) { c.Node(host).Drain(node.StopServing) }
	undrain := func(c *collectors, host int) { c.Node(host).Drain(0) }
	stopServer := func(c *collectors, host int) { c.sockets[host].Close() }
	boot := func(c *collectors, host int) {
		c.Restart(host)
		c.collect(host)
	}
	type absence struct {
		name          string
		host          int
		leave, resume func(c *collectors, host int)
	}
	for _, tt := range skip.Variants(t,
		absence{"a peer drains", 2, drain, undrain},
		absence{"the entry host drains", 0, drain, undrain},
		absence{"a server restarts", 2, stopServer, (*collectors).collect},
		absence{"a peer reboots", 2, (*collectors).Kill, boot},
	) {
		bubble.Run(t, tt.name, func(t *testing.T) {
			c := newCollectors(t, 0)
			c.addSenders(24)
			shares, moves := c.settle()
			require.InDeltaSlice(t, []int{8, 8, 8}, shares[:], 2)
			require.Zero(t, moves, "the cluster is steady")

			tt.leave(c, tt.host)
			shares, _ = c.settle()
			require.Zero(t, shares[tt.host])

			tt.resume(c, tt.host)
			shares, _ = c.settle()
			require.InDeltaSlice(t, []int{8, 8, 8}, shares[:], 2)
			_, moves = c.settle()
			require.Zero(t, moves, "the cluster is steady again")
		})
	}
}

// Some sessions have been answered long ago. Others begin while the flows are spread, and still wait for their first answer.
func TestSessionsStayWhenAHostReturns(t *testing.T) {
	bubble.Run(t, "a slow server", func(t *testing.T) {
		c := newCollectors(t, time.Second)
		c.Node(2).Drain(node.StopServing)
		time.Sleep(time.Second)
		c.addSenders(24)
		c.Node(2).Drain(0)
		c.addSenders(30)
		shares, moves := c.settle()
		require.Positive(t, shares[2])
		require.Zero(t, moves)
	})
}
