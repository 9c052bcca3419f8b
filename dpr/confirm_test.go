package dpr_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A confirmer is a bench whose peers answer questions as the test tells them.
type confirmer struct {
	*bench
	alive map[netip.AddrPort]tracking.SocketState // by client; if absent, the connection is gone
	mute  bool                                    // answers get lost
	asked int
}

func newConfirmer(t *testing.T, cfg dpr.Config) *confirmer {
	return confirming(newBenchWith(t, cfg, enginectl.Options{QueryPeers: true}))
}

func confirming(b *bench) *confirmer {
	return &confirmer{bench: b, alive: make(map[netip.AddrPort]tracking.SocketState)}
}

// live lets time pass in ticks, and answers questions.
func (c *confirmer) live(d time.Duration) {
	const step = 500 * time.Millisecond
	for end := c.now.Add(d); c.now.Before(end); {
		c.pass(min(step, end.Sub(c.now)))
		for _, q := range c.TakeQueries(nil) {
			c.asked++
			life := c.alive[q.Client]
			if life == tracking.Unknown {
				life = tracking.Gone
			}
			if !c.mute {
				c.SetSocketState(&q, life, c.now)
			}
		}
	}
}

func clientPort(port int) netip.AddrPort { return netip.AddrPortFrom(client.Addr(), uint16(port)) }

// introduce lets h2 answer a question, so that the engine knows that it answers.
func (c *confirmer) introduce() {
	from := clientPort(9)
	c.alive[from] = tracking.Open
	c.from(tcpFrom(from, syn, 1, 0))
	c.live(2 * time.Second)
	delete(c.alive, from)
	c.from(tcpFrom(from, rst, 2, 0))
	c.live(11 * time.Second)
	require.Zero(c.t, c.flows())
	require.Zero(c.t, c.open("h2", "web"))
	c.asked = 0
}

func (c *confirmer) state(from netip.AddrPort) string {
	for f := range c.Flows(c.now) {
		if f.Client == from {
			return f.State.String()
		}
	}
	return "none"
}

func TestConfirmedFlowLivesAsLongAsItsSocket(t *testing.T) {
	for _, from := range []netip.AddrPort{client, client6} {
		c := newConfirmer(t, dpr.Config{})
		c.introduce()
		c.alive[from] = tracking.Open
		c.from(tcpFrom(from, syn, 1000, 0))
		c.requireForward(c.from(tcpFrom(from, ack, 1001, 0)), "h2")
		require.Equal(t, "unconfirmed", c.state(from))
		c.live(2 * time.Second)
		require.Equal(t, "established", c.state(from))
		require.Equal(t, 1, c.open("h2", "web"))
		c.asked = 0
		c.live(24 * time.Hour) // no packet for a day, but the server still has the connection
		require.Equal(t, "established", c.state(from))
		require.Less(t, c.asked, 24*20, "it costs few questions")
		c.requireForward(c.from(tcpFrom(from, ack, 1001, 10)), "h2")

		delete(c.alive, from) // the server aborts, and its reset does not pass this host
		c.live(16 * time.Second)
		require.Zero(t, c.open("h2", "web"))
		require.Zero(t, c.Live("h2", "web").Load())
		c.live(11 * time.Second)
		require.Zero(t, c.flows())
	}
}

// A connection whose client is never silent is confirmed as soon as any other. While it is
// busy, it lives even without confirmation.
func TestBusyFlowIsConfirmed(t *testing.T) {
	for _, life := range []tracking.SocketState{tracking.Open, tracking.Opening} {
		c := newConfirmer(t, dpr.Config{})
		c.introduce()
		c.alive[client] = life
		c.from(tcpFrom(client, syn, 1000, 0))
		for range 1500 { // five minutes
			c.requireForward(c.from(tcpFrom(client, ack, 1001, 0)), "h2")
			c.live(200 * time.Millisecond)
		}
		if life == tracking.Open {
			require.Equal(t, "established", c.state(client))
			require.Equal(t, 1, c.asked)
			continue
		}
		require.Equal(t, "unconfirmed", c.state(client))
		require.InDelta(t, 300/4, c.asked, 5)
		c.live(time.Minute)
		require.Equal(t, "none", c.state(client))
	}
}

// A busy flow that has ended does not come back if its peer then falls silent.
func TestBusyFlowEndsThoughThePeerDoesNotAnswer(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.introduce()
	c.mute = true
	c.from(tcpFrom(client, syn, 1000, 0))
	c.from(tcpFrom(client, ack, 1001, 0))
	c.live(2 * time.Second)
	require.NotZero(t, c.asked)
	c.from(tcpFrom(client, ack, 1001, 0))
	c.from(tcpFrom(client, finAck, 1001, 0))
	require.Equal(t, "closing", c.state(client))
	c.live(time.Minute)
	require.Equal(t, "closing", c.state(client))
	c.live(3*time.Minute + 16*time.Second)
	require.Equal(t, "none", c.state(client))
}

func TestBusyFlowOfAPeerThatDoesNotAnswer(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.introduce()
	c.mute = true
	c.from(tcpFrom(client, syn, 1000, 0))
	for range 100 {
		c.from(tcpFrom(client, ack, 1001, 0))
		c.live(200 * time.Millisecond)
	}
	require.Equal(t, "established", c.state(client))
}

func TestRefusedConnectionLeavesAtOnce(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	const flows = 4000
	for n := range flows {
		c.from(tcpFrom(clientPort(1000+n), syn, 7, 0)) // and the server's RST does not pass this host
	}
	require.Equal(t, flows, c.open("h2", "web"))
	c.live(2 * time.Second)
	require.Zero(t, c.open("h2", "web"))
	require.Zero(t, c.Live("h2", "web").Load(), "it is an end that a peer's report knows of")
	c.live(11 * time.Second)
	require.Zero(t, c.flows())
}

func TestUnconfirmedFlowLivesOneMinute(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.introduce()
	c.alive[client] = tracking.Opening // the handshake never ends
	c.from(tcp(syn, 1000, 0))
	c.from(tcp(ack, 1001, 0))
	c.live(59 * time.Second)
	require.Equal(t, "unconfirmed", c.state(client))
	c.live(2 * time.Second)
	require.Equal(t, "none", c.state(client))
	require.Zero(t, c.open("h2", "web"))
}

// A client's packets bring back a flow that its peer denied: the question may have come too
// early.
func TestDeniedFlowComesBack(t *testing.T) {
	tests := map[string]struct {
		before [][]byte
		packet []byte
		want   string
	}{
		"by the same SYN":            {[][]byte{tcp(syn, 1000, 0)}, tcp(syn, 1000, 0), "embryonic"},
		"by the handshake's end":     {[][]byte{tcp(syn, 1000, 0)}, tcp(ack, 1001, 0), "unconfirmed"},
		"by data":                    {[][]byte{tcp(syn, 1000, 0), tcp(ack, 1001, 0)}, tcp(ack, 1001, 5), "unconfirmed"},
		"not by a reset":             {[][]byte{tcp(syn, 1000, 0), tcp(ack, 1001, 0)}, tcp(rst, 1001, 0), "closed"},
		"not by a number out of way": {[][]byte{tcp(syn, 1000, 0), tcp(ack, 1001, 0)}, tcp(ack, 0x40000000, 5), "closed"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			c := newConfirmer(t, dpr.Config{})
			c.introduce()
			for _, p := range tt.before {
				c.from(p)
			}
			c.live(2 * time.Second)
			require.Equal(t, "closed", c.state(client))
			require.Zero(t, c.open("h2", "web"))
			c.choose("h3")
			c.requireForward(c.from(tt.packet), "h2") // the whole connection goes to one host
			require.Equal(t, tt.want, c.state(client))
			counted := 1
			if tt.want == "closed" {
				counted = 0
			}
			require.Equal(t, counted, c.open("h2", "web"))
			require.Equal(t, int32(counted), c.Live("h2", "web").Load())
		})
	}
}

// If a peer never answers, as one of an older release, or falls silent, its clients are
// believed, as if there were no confirmation.
func TestPeerThatDoesNotAnswer(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.mute = true
	c.from(tcp(syn, 1000, 0))
	c.from(tcp(ack, 1001, 0))
	require.Equal(t, "unconfirmed", c.state(client))
	c.live(time.Minute)
	require.Equal(t, "established", c.state(client), "nobody denies it")
	c.from(tcpFrom(clientPort(78), syn, 1, 0))
	c.from(tcpFrom(clientPort(78), ack, 2, 0))
	require.Equal(t, "established", c.state(clientPort(78)), "the peer is known to be silent")
	c.live(2 * time.Hour)
	require.Equal(t, "established", c.state(client))
	require.NotZero(t, c.asked, "it is asked all the same")
	c.live(6 * time.Minute)
	require.Equal(t, "none", c.state(client))

	c.mute = false
	c.introduce()
	c.from(tcp(syn, 1000, 0))
	c.from(tcp(ack, 1001, 0))
	require.Equal(t, "unconfirmed", c.state(client))
	c.mute = true
	c.live(61 * time.Second)
	require.Equal(t, "established", c.state(client), "a connection is not forgotten since its peer is silent")
	other := clientPort(77)
	c.from(tcpFrom(other, syn, 1, 0))
	c.from(tcpFrom(other, ack, 2, 0))
	require.Equal(t, "established", c.state(other))
}

// Half of the answers get lost.
func TestConfirmationSurvivesLoss(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.introduce()
	const flows = 200
	for n := range flows {
		from := clientPort(1000 + n)
		if n%2 == 0 {
			c.alive[from] = tracking.Open
		}
		c.from(tcpFrom(from, syn, 1, 0))
		c.from(tcpFrom(from, ack, 2, 0))
	}
	for round := range 120 {
		c.mute = round%2 == 0
		c.live(500 * time.Millisecond)
	}
	require.Equal(t, flows/2, c.open("h2", "web"))
	c.mute = false
	c.live(30 * time.Second)
	require.Equal(t, flows/2, c.Stats().Flows[dpr.Established])
	require.Equal(t, flows/2, c.flows())
}

// When blind SYNs and ACKs have filled the table with false connections, confirmed ones
// stay.
func TestConfirmedFlowsAreNeverEvicted(t *testing.T) {
	c := newConfirmer(t, dpr.Config{MaxFlows: 1000})
	c.introduce()
	const real = 500
	for n := range real {
		from := clientPort(1000 + n)
		c.alive[from] = tracking.Open
		c.from(tcpFrom(from, syn, 1, 0))
		c.from(tcpFrom(from, ack, 2, 0))
	}
	c.live(2 * time.Second)
	require.Equal(t, real, c.Stats().Flows[dpr.Established])
	for n := range 20_000 {
		forged := netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, byte(n >> 8), byte(n)}), 999)
		c.from(tcpFrom(forged, syn, 1, 0))
		c.from(tcpFrom(forged, ack, 2, 0))
		if n%2000 == 0 {
			c.live(500 * time.Millisecond)
		}
	}
	require.Equal(t, real, c.Stats().Flows[dpr.Established])
	for n := range real {
		c.choose("h3")
		c.requireForward(c.from(tcpFrom(clientPort(1000+n), ack, 2, 1)), "h2")
	}
	c.live(2 * time.Minute)
	require.Equal(t, real, c.flows())
	require.Equal(t, real, c.open("h2", "web"))
}

// A mute peer is not asked, and its flows live by the timeouts from their first ACK on.
func TestMutePeer(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.from(tcpFrom(clientPort(1), syn, 1, 0))
	c.from(tcpFrom(clientPort(1), ack, 2, 0))
	require.Equal(t, "unconfirmed", c.state(clientPort(1)))
	require.NoError(t, c.SetPeers([]dpr.Peer{{Name: "h2", NoQueries: true}}))
	c.from(tcpFrom(clientPort(2), syn, 1, 0))
	c.from(tcpFrom(clientPort(2), ack, 2, 0))
	require.Equal(t, "established", c.state(clientPort(2)))
	c.live(2 * time.Hour)
	require.Equal(t, "established", c.state(clientPort(2)))
	c.live(10 * time.Minute)
	require.Zero(t, c.flows())
	require.Zero(t, c.asked)
}

func TestAnswersThatAreNotTrue(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.introduce()
	c.alive[client] = tracking.Open
	c.from(tcp(syn, 1000, 0))
	c.from(tcp(ack, 1001, 0))
	c.live(2 * time.Second)
	q := enginectl.Query{Peer: c.PeerID("h2"), FlowKey: dpr.FlowKey{Client: client, Frontend: vip}}
	for name, change := range map[string]func(*enginectl.Query){
		"another peer's":      func(q *enginectl.Query) { q.Peer = c.PeerID("h3") },
		"no peer's":           func(q *enginectl.Query) { q.Peer = 77 },
		"no flow's":           func(q *enginectl.Query) { q.Client = client6 },
		"no service's":        func(q *enginectl.Query) { q.Frontend = netip.AddrPortFrom(vip.Addr(), 81) },
		"of no address":       func(q *enginectl.Query) { q.Frontend = netip.AddrPort{} },
		"a datagram's":        func(q *enginectl.Query) { q.Frontend = dns },
		"about nobody at all": func(q *enginectl.Query) { *q = enginectl.Query{} },
	} {
		lie := q
		change(&lie)
		c.SetSocketState(&lie, tracking.Gone, c.now)
		require.Equal(t, "established", c.state(client), name)
	}
	c.SetSocketState(&q, tracking.Unknown, c.now)
	require.Equal(t, "established", c.state(client))
	c.SetSocketState(&q, tracking.Gone, c.now)
	c.SetSocketState(&q, tracking.Gone, c.now)
	require.Zero(t, c.Live("h2", "web").Load(), "counted once")
	c.SetSocketState(&q, tracking.Open, c.now)
	require.Equal(t, "closed", c.state(client), "a late answer")
}

func TestQuestionsAreBounded(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	for n := range 10_000 {
		c.from(tcpFrom(netip.AddrPortFrom(client.Addr(), uint16(1000+n)), syn, 1, 0))
	}
	c.pass(1100 * time.Millisecond)
	require.Len(t, c.TakeQueries(nil), 4096)
	require.Empty(t, c.TakeQueries(nil))
}

// A host that has lost its memory, or answers for another host, learns from its peers which
// flows they serve.
func TestEnteredFlows(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.choose("self") // a new flow would be served here
	c.alive[client] = tracking.Open
	f := enginectl.Flow{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: client, Frontend: vip}, Peer: c.PeerID("h2"), State: dpr.Established}
	require.True(t, c.AddFlow(&f, c.now))
	require.True(t, c.AddFlow(&f, c.now), "it is there already")
	require.Equal(t, 1, c.open("h2", "web"))
	c.requireForward(c.from(tcpFrom(client, ack, 7_000_000, 10)), "h2")
	c.requireForward(c.from(tcpFrom(client, rst, 7_000_010, 0)), "h2")
	require.Equal(t, "established", c.state(client), "nobody knows the sequence number, so anybody may have sent the reset")
	c.alive[client] = tracking.Gone
	c.live(time.Minute)
	require.Equal(t, "none", c.state(client))
	require.Zero(t, c.open("h2", "web"))

	stranger := f
	stranger.Frontend = netip.AddrPortFrom(vip.Addr(), 81)
	require.False(t, c.AddFlow(&stranger, c.now), "there is no such service")
	stranger = f
	stranger.Peer = 4711
	require.False(t, c.AddFlow(&stranger, c.now), "there is no such peer")
}

// A client's SYN came here, but another host, which stood in for this one, may have handed
// its connection to a different peer.
func TestEnteredFlowWasChosenElsewhere(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.choose("h3")
	c.requireForward(c.from(tcpFrom(client, syn, 1, 0)), "h3")
	f := enginectl.Flow{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: client, Frontend: vip}, Peer: c.PeerID("h2"), State: dpr.Established}
	require.True(t, c.AddFlow(&f, c.now))
	c.requireForward(c.from(tcpFrom(client, ack, 7_000_000, 10)), "h2")
	f.Peer = c.PeerID("h3")
	require.True(t, c.AddFlow(&f, c.now))
	c.requireForward(c.from(tcpFrom(client, ack, 7_000_010, 10)), "h2")
}

// A server ignores a reset that is in the window, but not at its beginning (RFC 5961,
// section 3.2). So the connection is not forgotten, however silent it is.
func TestResetThatTheServerIgnores(t *testing.T) {
	c := newConfirmer(t, dpr.Config{})
	c.introduce()
	c.alive[client] = tracking.Open
	c.from(tcpFrom(client, syn, 1000, 0))
	c.from(tcpFrom(client, ack, 1001, 0))
	c.live(2 * time.Second)
	c.from(tcpFrom(client, rst, 1101, 0))
	require.Equal(t, "closed", c.state(client))
	c.live(time.Hour)
	require.Equal(t, "established", c.state(client))
	require.Equal(t, 1, c.open("h2", "web"))
	c.requireForward(c.from(tcpFrom(client, ack, 1001, 10)), "h2")

	carried := newCarrying(t)
	carried.from(tcpFrom(client, syn, 1000, 0))
	carried.kernel.flows[dpr.FlowKey{Client: client, Frontend: vip}].State = dpr.Closing // as after any reset
	carried.alive[client] = tracking.Open
	carried.live(time.Hour)
	require.Len(t, carried.kernel.flows, 1)
}
