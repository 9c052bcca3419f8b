package bpf

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/seeded"
	"github.com/carom-dpr/carom/lb"
)

// This file plays the histories of one serving host to the programs and to an engine without them. Both must give each
// segment the same verdict, and count the same slots. The clients are a peer's, since with BPF no engine decides about those.
// TestSlotModel of package dpr judges the verdicts themselves.

func sameVerdictsAsEngine(t *testing.T, k *runner, s testAddrs) {
	seeded.Rapid(t, 40)
	seen := coverage{}
	rapid.Check(t, func(rt *rapid.T) {
		h := newLimitHistory(t, rt, k, s, seen)
		defer h.close()
		h.changeLimit(rt)
		rt.Repeat(map[string]func(*rapid.T){
			"dial": h.dial, "dial 2": h.dial, "connect": h.connect, "connect 2": h.connect,
			"retransmit a SYN": h.onClient(socketHalfOpen, (*limitClient).sendSYN),
			"acknowledge":      h.onClient(socketHalfOpen, (*limitClient).sendACK),
			"acknowledge 2":    h.onClient(socketHalfOpen, (*limitClient).sendACK),
			"give up":          h.onClient(socketHalfOpen, (*limitClient).reset),
			"half-close":       h.onClient(socketOpen, (*limitClient).halfClose),
			"close":            h.onClient(socketOpen, (*limitClient).closeByServer),
			"reset":            h.onClient(socketOpen, (*limitClient).reset),
			"reuse a port":     h.reusePort,
			"restart a server": h.restartServer,
			"tick":             h.tick, "tick 2": h.tick,
			"change a limit": h.changeLimit,
			"":               h.compareCounts,
		})
	})
	for _, what := range []string{"SYN passes", "SYN is refused as full", "ACK passes", "ACK is dropped"} {
		require.NotZero(t, seen[what], what)
	}
}

type limitHistory struct {
	t       *testing.T
	rt      *rapid.T
	k       *runner
	addrs   testAddrs
	engine  *dpr.Engine
	now     time.Time
	seen    coverage
	clients []*limitClient
	isDown  bool // the server
}

func newLimitHistory(t *testing.T, rt *rapid.T, k *runner, s testAddrs, seen coverage) *limitHistory {
	k.Heartbeat()
	engine, err := dpr.New(dpr.Config{Services: services(k.host), MaxFlows: 1024, Control: control.Config{QueryPeers: true}})
	require.NoError(t, err)
	own := k.host.Addrs()
	frontends := peerAddrs(l2Peer)[:len(own)]
	require.NoError(t, engine.Control().SetPeers([]dpr.Peer{{Name: "peer", Mode: dpr.L2, Addrs: frontends, Counterparts: counterparts(frontends, own)}}))
	return &limitHistory{t: t, rt: rt, k: k, addrs: s, engine: engine, now: time.Now(), seen: seen}
}

func (h *limitHistory) close() {
	require.NoError(h.t, h.engine.Close())
	h.k.clearNAT(h.t)
	h.k.expireHandshakes()
}

func (h *limitHistory) changeLimit(t *rapid.T) {
	limit := rapid.IntRange(1, 4).Draw(t, "limit")
	h.k.setLimit(h.t, limit)
	snapshot := &lb.Snapshot{Hosts: []lb.Host{{ID: "self", Weight: 1, Flags: lb.Local}}}
	require.NoError(t, h.engine.Control().Placement.SetSnapshot("web", fixedPolicy(0), snapshot, &control.Constraints{MaxConnections: limit}, h.now))
}

// tick advances both clocks by whole ticks, so that their phases do not matter.
func (h *limitHistory) tick(t *rapid.T) {
	nat := h.k.progs.nat
	for range rapid.IntRange(1, workTicks).Draw(t, "ticks") {
		nat.countWork(make(map[string]loadrule.Work), (nat.countedTick+1)*uint64(tick))
		h.now = h.now.Add(tick)
	}
}

func (h *limitHistory) compareCounts(t *rapid.T) {
	nat := h.k.progs.nat
	inKernel := nat.counts(nat.loadIndex("web")).Places.(control.Slots).Usage()
	require.Equal(t, inKernel, h.engine.Control().SlotUsage("web", h.now), "the programs' count is the expected one")
}

func (h *limitHistory) newClient() *limitClient {
	c := &limitClient{limitHistory: h, from: withPort(h.addrs.client, uint16(40000+len(h.clients)))}
	h.clients = append(h.clients, c)
	c.begin()
	return c
}

// dial lets a few clients send their SYNs, and nothing else.
func (h *limitHistory) dial(t *rapid.T) {
	for range rapid.IntRange(1, 4).Draw(t, "clients") {
		h.newClient()
	}
}

func (h *limitHistory) connect(*rapid.T) {
	if c := h.newClient(); c.socket == socketHalfOpen {
		c.sendACK()
	}
}

// onClient returns an action for one of the clients whose socket is in a state.
func (h *limitHistory) onClient(state socketState, act func(*limitClient)) func(*rapid.T) {
	return func(t *rapid.T) {
		var fitting []*limitClient
		for _, c := range h.clients {
			if c.socket == state {
				fitting = append(fitting, c)
			}
		}
		if len(fitting) > 0 {
			act(fitting[rapid.IntRange(0, len(fitting)-1).Draw(t, "client")])
		}
	}
}

// reusePort lets a client without a socket send its last SYN again, or begin another connection.
func (h *limitHistory) reusePort(t *rapid.T) {
	h.onClient(socketGone, func(c *limitClient) {
		if c.wasAccepted || rapid.Bool().Draw(t, "is new") {
			c.begin()
		} else {
			c.sendSYN()
		}
	})(t)
}

// restartServer stops the server, which resets its connections and then refuses SYNs, or starts it again.
func (h *limitHistory) restartServer(*rapid.T) {
	h.isDown = !h.isDown
	for _, c := range h.clients {
		if c.socket == socketOpen {
			c.reply(rstFlag|ackFlag, c.serverSeq)
			c.socket = socketGone
		}
	}
}

type socketState int

const (
	socketGone socketState = iota // or in TIME-WAIT
	socketHalfOpen
	socketOpen
	// No client reuses the port of a socket in LAST-ACK. The engine would take a slot for its SYN at once. The programs
	// do so only at its retransmission, after the client has reset that socket.
	socketLastACK
)

// A limitClient is both ends of the latest connection on a port.
type limitClient struct {
	*limitHistory
	from                 netip.AddrPort
	socket               socketState
	wasAccepted, hasFIN  bool
	isn                  uint32
	clientSeq, serverSeq uint32 // the next numbers
}

func (c *limitClient) begin() {
	c.isn += 1 << 25
	c.clientSeq = c.isn + 1
	c.serverSeq = ^c.isn
	c.wasAccepted = false
	c.hasFIN = false
	c.sendSYN()
}

func (c *limitClient) sendSYN() {
	switch {
	case !c.request("SYN", synFlag, c.isn):
	case c.isDown && c.socket == socketGone:
		c.reply(rstFlag|ackFlag, 0)
	default:
		c.reply(synFlag|ackFlag, c.serverSeq-1)
		c.socket = socketHalfOpen
		c.wasAccepted = true
	}
}

func (c *limitClient) sendACK() {
	switch {
	case !c.request("ACK", ackFlag, c.clientSeq):
	case c.isDown:
		c.reply(rstFlag, c.serverSeq)
		c.socket = socketGone
	default:
		c.socket = socketOpen
	}
}

func (c *limitClient) reset() {
	c.request("reset", rstFlag, c.clientSeq)
	c.socket = socketGone
}

func (c *limitClient) halfClose() {
	if !c.hasFIN {
		c.request("FIN", finFlag|ackFlag, c.clientSeq)
		c.clientSeq++
		c.hasFIN = true
		c.reply(ackFlag, c.serverSeq)
	}
}

// closeByServer sends the server's FIN, and the rest of an orderly close, of which the last ACK may be lost.
func (c *limitClient) closeByServer() {
	c.reply(finFlag|ackFlag, c.serverSeq)
	c.serverSeq++
	c.compareCounts(c.rt)
	c.socket = socketGone
	switch {
	case !c.hasFIN:
		c.halfClose()
	case rapid.Bool().Draw(c.rt, "has last ACK"):
		c.request("last ACK", ackFlag, c.clientSeq)
	default:
		c.socket = socketLastACK
	}
}

// request gives both hosts a segment of the client, and reports whether it reaches the server.
func (c *limitClient) request(what string, flags dprtest.Flags, seq uint32) (passes bool) {
	b := dprtest.TCP(c.from, c.addrs.peer[dpr.L2], dprtest.Options{Flags: flags, Seq: seq, Ack: c.serverSeq})
	verdict, _ := c.k.run(c.t, c.k.progs.objects.Ingress, b)
	verdict, _, _ = strings.Cut(verdict, ",")
	// The programs redirect a SYN to the engine if they want it refused.
	inKernel := map[string]string{"pass": "passes", "redirect": "is refused as full", "drop": "is dropped"}[verdict]
	inEngine := map[dpr.Verdict]string{dpr.ToStack: "passes", dpr.ToPeer: "is refused as full", dpr.Drop: "is dropped"}[c.process(b)]
	c.rt.Logf("port %d: the %s %s", c.from.Port(), what, inKernel)
	require.Equal(c.rt, inKernel, inEngine, "the programs' verdict is the expected one")
	c.seen[what+" "+inKernel]++
	return verdict == "pass"
}

// reply gives both hosts a segment of the server. No two clients share a port, so neither host changes one.
func (c *limitClient) reply(flags dprtest.Flags, seq uint32) {
	b := dprtest.TCP(c.addrs.own, c.from, dprtest.Options{Flags: flags, Seq: seq, Ack: c.clientSeq})
	c.k.run(c.t, c.k.progs.objects.Egress, b)
	c.process(b)
}

func (h *limitHistory) process(b []byte) dpr.Verdict {
	pkts := dpr.NewPackets(1, len(b))
	pkts[0].Len = copy(pkts[0].Buf[dpr.Headroom:], b)
	h.engine.Process(pkts, h.now)
	return pkts[0].Verdict
}
