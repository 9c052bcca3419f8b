package dpr_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
)

// A store is an engine with a peer h2, whose flows are in its own table or else in a kernel.
type store struct {
	*queryFixture
	kernel *fakeOffload
}

// eachStore runs a test with both places for flows. newStore takes the timeout of open connections.
func eachStore(t *testing.T, test func(t *testing.T, newStore func(timeout time.Duration) *store)) {
	for _, name := range []string{"table", "kernel"} {
		t.Run(name, func(t *testing.T) {
			test(t, func(timeout time.Duration) *store {
				s := new(store)
				cfg := dpr.Config{MaxFlows: 1000, Timeouts: dpr.Timeouts{Established: timeout}, Control: control.Config{QueryPeers: true}}
				if name == "kernel" {
					s.kernel = newFakeOffload()
					cfg.Control.Offload = s.kernel
				}
				s.queryFixture = withQueries(newFixture(t, cfg))
				if s.kernel != nil {
					s.kernel.now, s.kernel.names[s.PeerID("h2")] = s.now, "h2"
				}
				return s
			})
		})
	}
}

func (s *store) run(d time.Duration) {
	if s.kernel == nil {
		s.queryFixture.run(d)
		return
	}
	(&offloadFixture{s.queryFixture, s.kernel}).run(d)
}

// dial opens a connection that h2 serves.
func (s *store) dial(from netip.AddrPort) {
	s.sockets[from] = control.SocketOpen
	s.fromNetwork(tcpFrom(from, syn, 1, 0))
	s.touch(from)
}

// touch sends a client's ACK.
func (s *store) touch(from netip.AddrPort) {
	if s.kernel == nil {
		s.fromNetwork(tcpFrom(from, ack, 2, 0))
		return
	}
	f := s.kernel.flows[dpr.FlowKey{Client: from, Frontend: vip}]
	f.State, f.seen = flowstate.Established, s.kernel.now
}

// A peer that has responded to nothing for a while, as during a restart, is queried again. Otherwise its
// ended flows would stay, and its idle ones would time out.
func TestSilentPeerIsQueriedAgain(t *testing.T) {
	eachStore(t, func(t *testing.T, newStore func(time.Duration) *store) {
		for _, silence := range []time.Duration{0, 15 * time.Second, 10 * time.Minute} {
			s := newStore(time.Hour)
			s.dial(clientPort(1))
			s.unresponsive = true
			s.run(silence)
			s.unresponsive = false
			s.dial(clientPort(2))
			s.sockets[clientPort(2)] = control.SocketGone
			s.run(longestBackOff + 30*time.Second)
			require.Equal(t, clientPort(1), s.onlyFlow().Client, silence)
		}
	})
}

// Queries about an idle flow get so rare that the next one may be a whole timeout away.
func TestIdleFlowSurvivesALostQuery(t *testing.T) {
	eachStore(t, func(t *testing.T, newStore func(time.Duration) *store) {
		s := newStore(5 * time.Minute)
		s.dial(clientPort(1))
		s.run(time.Hour)
		s.unresponsive = true
		for asked := s.queried; s.queried == asked; {
			s.run(time.Second)
		}
		s.unresponsive = false
		s.run(time.Hour)
		require.Equal(t, clientPort(1), s.onlyFlow().Client)
	})
}

// The peer may recover just before the flow's time is up, and be queried about another one.
func TestUnconfirmedFlowSurvivesALateRecovery(t *testing.T) {
	c := newQueryFixture(t, small)
	c.unresponsive = true
	c.connect()
	c.run(59 * time.Second)
	c.Control().Queries.Resolve(control.FlowQuery{Peer: c.PeerID("h2"), Client: clientPort(9), Frontend: vip}, control.SocketGone, c.now)
	c.run(time.Second)
	require.Equal(t, "established", c.state(client))
}

// A router's restart must not end the connections that have been idle for longer than the timeout.
func TestLongIdleFlowSurvivesAShortSilence(t *testing.T) {
	eachStore(t, func(t *testing.T, newStore func(time.Duration) *store) {
		s := newStore(5 * time.Minute)
		s.dial(clientPort(1))
		s.run(time.Hour)
		s.unresponsive = true
		s.dial(clientPort(2)) // so that the silence is noticed
		s.run(time.Minute)
		s.unresponsive = false
		s.run(time.Hour)
		require.Equal(t, "established", s.state(clientPort(1)))
	})
}

func TestQueriesToASilentPeerBackOff(t *testing.T) {
	eachStore(t, func(t *testing.T, newStore func(time.Duration) *store) {
		s := newStore(time.Hour)
		s.unresponsive = true
		for port := range 100 {
			s.dial(clientPort(1 + port))
		}
		s.run(15 * time.Second)
		s.queried = 0
		s.run(20 * time.Minute)
		require.InDelta(t, 2*20, s.queried, 4, "one query in half a minute, however many flows there are")

		s.unresponsive = false
		clear(s.sockets)
		s.run(time.Minute)
		require.Zero(t, s.openFlows("h2", "web"), "the queries that it has missed are made up for")
	})
}

// An expiryModel is what the model of expiry knows: when each client last sent, and when the peer was silent.
type expiryModel struct {
	*store
	timeout     time.Duration
	clients     int
	seen        map[netip.AddrPort]time.Time
	silentSince time.Time // when the peer last fell silent
}

// longestBackOff is how long the engine may take to notice that a peer responds again.
const longestBackOff = 45 * time.Second

func (l *expiryModel) pick(t *rapid.T) netip.AddrPort {
	from := clientPort(rapid.IntRange(0, l.clients).Draw(t, "client"))
	if l.sockets[from] != control.SocketOpen || l.state(from) == "none" {
		t.Skip("there is no such connection")
	}
	return from
}

func (l *expiryModel) wait(t *rapid.T) {
	for range rapid.SampledFrom([]int{1, 3, 11, 40, 150}).Draw(t, "seconds") {
		l.run(time.Second)
		for from, seen := range l.seen {
			lost := l.sockets[from] == control.SocketOpen && l.state(from) == "none"
			if lost {
				require.True(t, l.unresponsive, "%v is lost though its server has it, and would say so", from)
				require.GreaterOrEqual(t, l.now.Sub(seen)+time.Second, l.timeout, "%v was not idle", from)
				require.GreaterOrEqual(t, l.now.Sub(l.silentSince), l.timeout, "%v: its peer was silent only briefly", from)
				delete(l.seen, from)
			}
		}
	}
}

// recover ends the peer's silence. Flows may still time out until the engine has noticed that, but not new ones.
func (l *expiryModel) recover(t *rapid.T) {
	if !l.unresponsive {
		t.Skip("it responds")
	}
	l.unresponsive = false
	l.clients++
	l.dial(clientPort(l.clients))
	l.run(longestBackOff)
	for from := range l.seen {
		if l.state(from) == "none" && l.now.Sub(l.silentSince) >= l.timeout {
			delete(l.seen, from)
		}
	}
	l.seen[clientPort(l.clients)] = l.now.Add(-longestBackOff)
}

// Connections come and go while their peer responds or not. None that is open may be lost, unless both it and
// its peer were silent for its timeout. At the end all that are over must be gone.
func TestExpiryModel(t *testing.T) {
	eachStore(t, func(t *testing.T, newStore func(time.Duration) *store) {
		rapid.Check(t, func(t *rapid.T) {
			timeout := rapid.SampledFrom([]time.Duration{8 * time.Second, 100 * time.Second, 4 * time.Minute}).Draw(t, "timeout")
			l := &expiryModel{store: newStore(timeout), timeout: timeout, seen: map[netip.AddrPort]time.Time{}}
			t.Repeat(map[string]func(*rapid.T){
				"dial": func(*rapid.T) {
					l.clients++
					l.dial(clientPort(l.clients))
					l.seen[clientPort(l.clients)] = l.now
				},
				"send": func(t *rapid.T) {
					from := l.pick(t)
					l.touch(from)
					l.seen[from] = l.now
				},
				"abort": func(t *rapid.T) { l.sockets[l.pick(t)] = control.SocketGone },
				"fall silent": func(*rapid.T) {
					if !l.unresponsive {
						l.unresponsive, l.silentSince = true, l.now
					}
				},
				"recover": l.recover, "wait": l.wait,
			})
			l.unresponsive = false
			l.run(timeout + longestBackOff)
			for f := range l.Flows(l.now) {
				require.Equal(t, control.SocketOpen, l.sockets[f.Client], "%v is over", f.Client)
			}
			require.Equal(t, l.countFlows(), l.openFlows("h2", "web"))
		})
	})
}

// A response cannot reach a flow of a service that is gone, so the timeout has to end it.
func TestFlowOfARemovedServiceLeavesTheTable(t *testing.T) {
	c := newQueryFixture(t, dpr.Config{Timeouts: dpr.Timeouts{Established: time.Minute}})
	c.sockets[client] = control.SocketOpen
	c.connect()
	c.run(2 * time.Second)
	require.NoError(t, c.SetServices(nil))
	require.Equal(t, 1, c.Entries()[0])
	c.run(2 * time.Minute)
	require.Zero(t, c.Entries()[0])
}
