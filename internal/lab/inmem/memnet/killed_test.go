package memnet

import (
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// busyConn is a connection whose client keeps sending, and reads the echo.
type busyConn struct {
	*connection
	rounds chan struct{}
	failed chan error
}

// dialBusy connects to a host, and sends traffic in both directions.
func (p *ring) dialBusy(to *testNode, served string) *busyConn {
	c := &busyConn{p.connect(to), make(chan struct{}, 1), make(chan error, 1)}
	require.Equal(p.t, served, c.served)
	var running sync.WaitGroup
	running.Go(func() { c.failed <- c.run() })
	p.t.Cleanup(func() { c.Close(); running.Wait() })
	return c
}

// dialReaders opens connections whose clients only read.
func (p *ring) dialReaders(to *testNode, served string) (list []*busyConn) {
	for range 2 {
		c := &busyConn{connection: p.connect(to), failed: make(chan error, 1)}
		require.Equal(p.t, served, c.served)
		go func() { _, err := c.Read(make([]byte, 1)); c.failed <- err }()
		list = append(list, c)
	}
	return list
}

// run sends and receives rounds of 64 KiB until that fails. It pauses so as not to saturate the machine.
func (c *busyConn) run() error {
	sent, got := make([]byte, 64<<10), make([]byte, 64<<10)
	tick := time.NewTicker(testNodePeriod)
	defer tick.Stop()
	for range tick.C {
		written := make(chan error, 1)
		go func() { _, err := c.Write(sent); written <- err }()
		if _, err := io.ReadFull(c, got); err != nil {
			c.Close()
			<-written
			return err
		}
		if err := <-written; err != nil {
			return err
		}
		select {
		case c.rounds <- struct{}{}:
		default:
		}
	}
	return nil
}

// requireRounds requires that the connection completes some more rounds.
func (c *busyConn) requireRounds() {
	for range 3 {
		select {
		case <-c.rounds:
		case err := <-c.failed:
			require.NoError(c.t, err)
		}
	}
}

// A host drops off the network during transfers. Connections are reset if it was their serving host or
// their entry host. The others are unaffected.
func TestKilledHost(t *testing.T) {
	skip.Long(t, "it keeps six connections busy until a host is declared dead")
	withTrio(t, func(t *testing.T, p *ring) {
		var served, entered, others []*busyConn
		for range 2 {
			served = append(served, p.dialBusy(p.a, "b"))
			entered = append(entered, p.dialBusy(p.b, "c"))
			others = append(others, p.dialBusy(p.c, "a"))
		}
		for _, c := range slices.Concat(served, entered, others) {
			<-c.rounds
		}
		reading := p.dialReaders(p.a, "b")
		dead := p.b
		p.network.SetFilter(func(from, to *dprtest.Endpoint, _ []byte) bool {
			return !owns(from, dead) && !owns(to, dead)
		})
		for _, h := range []*testNode{p.a, p.c} {
			p.await("b is down", func() bool { return member(h.node, "b").State == reports.Down })
		}
		for _, c := range slices.Concat(served, entered, reading) {
			require.ErrorContains(t, <-c.failed, "reset")
		}
		require.NotZero(t, statusOf(p.a.node).Engine.Resets)
		p.await("c has counted them", func() bool { return statusOf(p.c.node).Aborted == uint64(len(entered)) })
		require.Zero(t, statusOf(p.a.node).Aborted)
		for _, c := range others {
			c.requireRounds()
		}
	})
}

// A host that hears nobody for a while blames the network. The connections that it serves for others
// continue once it hears them again.
func TestHostThatGetsNoReports(t *testing.T) {
	withTrio(t, func(t *testing.T, p *ring) {
		c := p.dialBusy(p.a, "b")
		<-c.rounds
		isolated := p.b
		p.network.SetFilter(func(_, to *dprtest.Endpoint, pkt []byte) bool {
			return !owns(to, isolated) || !isReport(pkt)
		})
		for _, name := range []string{"a", "c"} {
			p.await("b hears nobody", func() bool { return member(isolated.node, name).State == reports.Down })
		}
		p.network.SetFilter(nil)
		p.await("b hears them again", func() bool { return isolated.knows("a") && isolated.knows("c") })
		c.requireRounds()
		require.Zero(t, statusOf(isolated.node).Aborted)
	})
}

func isReport(pkt []byte) bool {
	var h header.Packet
	return h.Parse(pkt) == header.OK && h.Proto == header.ProtoUDP && h.DstPort == 6082
}

// owns reports whether an endpoint is one of the host's.
func owns(e *dprtest.Endpoint, h *testNode) bool {
	return slices.Contains(e.Addrs(), h.cfg.Addr)
}
