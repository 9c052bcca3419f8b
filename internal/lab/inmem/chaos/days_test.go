package chaos

import (
	"flag"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

var (
	overlap = flag.Bool("overlap", false, "let the operator's actions overlap, which may cost sessions")
	trace   = flag.Bool("trace", false, "print the timeline of each day, not only of those that fail")
)

// A client keeps its server for as long as that server runs, whatever the operator does, and whichever address the client
// dials. Each day is named after its seed.
//
// The seed fixes the cluster, the clients and the actions, but not the order of the routers' goroutines. So a day that has
// failed may pass the next time. Read its timeline.
func TestDays(t *testing.T) {
	skip.SpareProcessors()
	for seed := range skip.Size[uint64](3, 200) {
		bubble.Run(t, fmt.Sprint(seed+1), func(t *testing.T) {
			w := playDay(seed+1, t.TempDir())
			defer func() {
				if t.Failed() || *trace {
					t.Logf("the timeline:\n%s", &w.timeline)
				}
			}()
			require.Empty(t, w.faults)
			require.Positive(t, w.redirectedTCP, "TCP connections were redirected")
			require.True(t, w.hasOnlyTCP || w.redirectedUDP > 0, "datagrams were redirected")
		})
	}
}

// This is the control: without persistence, the TCP clients lose their sessions even if nothing happens.
func TestLostSessionsAreNoticed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDice(1)
		w := newWorld(d.fork(), t.TempDir())
		w.webPersistence = 0
		w.begin(d)
		time.Sleep(5 * time.Second)
		w.end()
		require.NotEmpty(t, w.faults)
		for _, fault := range w.faults {
			require.Regexp(t, "^TCP client .* loses its session", fault)
		}
	})
}

// At a shutdown, the server may stop before the router. The router then moves its host's clients until its last moment. The
// peers must hear of that, or they would send these clients back after the boot.
func TestClientsThatAStoppingRouterMovesStayMoved(t *testing.T) {
	for seed := range skip.Size[uint64](1, 4) {
		bubble.Run(t, fmt.Sprint(seed+1), func(t *testing.T) { dialWhileStopping(t, newDice(seed+1)) })
	}
}

// dialWhileStopping reboots a host, whose TCP clients dial it while its router stops.
func dialWhileStopping(t *testing.T, d dice) {
	w := newWorld(d.fork(), t.TempDir())
	w.controlLag = 20 * time.Millisecond // So a router takes some time to stop.
	w.begin(d)
	h := w.hosts[0]
	const pause = 40 * time.Second // The clients come back only after the boot.
	visitors := w.planVisits(h, pause, func(c *client) {
		w.after(d.seconds(0.001, 0.02), func() { c.connectTo(h) })
	})
	h.stopServer()
	h.stopRouter()
	cyclePower(h, d, 10*time.Second)
	time.Sleep(time.Minute)
	w.end()

	require.Empty(t, w.faults)
	requireMovedOnce(t, visitors, h)
}

// A router's last report keeps new clients away from its host. It places flows for a moment longer, and must then hash
// them as its peers do.
func TestStoppingRouterAgreesWithItsPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDice(1)
		w := newWorld(d.fork(), t.TempDir())
		w.webPolicy = nil
		w.controlLag = 50 * time.Millisecond // So a router takes some time to stop.
		// The peer may have to wait 10 ms for its next round, and as long for new pickers.
		const peersDelay = 21 * time.Millisecond
		w.begin(d)
		stopping, peer := w.hosts[0], w.hosts[1]
		var newcomers []*client
		w.locked(func() {
			for i := range byte(30) {
				c := w.addClient(netip.AddrFrom4([4]byte{198, 18, 4, i}), d)
				c.pause = time.Minute
				newcomers = append(newcomers, c)
				w.after(peersDelay, func() {
					c.connectTo(stopping)
					c.connectTo(peer)
				})
			}
		})
		restartRouter(stopping, d)
		time.Sleep(5 * time.Second)
		w.end()

		require.Empty(t, w.faults)
		for _, c := range newcomers {
			require.Equal(t, 1, c.sessions, "the sessions of %v", c)
		}
	})
}

// A router that is away for some seconds misses its peers' probes. When it is back, these must not make its path look
// broken, not even for the moment until the next probe gets its reply.
func TestSlowRestartMovesNobody(t *testing.T) {
	skip.Long(t, "it restarts routers at many moments")
	for name, stop := range map[string]func(*host){
		"stopped": (*host).stopRouter,
		"killed":  (*host).killRouter,
	} {
		// Peers probe once a second, and the router returns at different moments between two probes.
		for step := range 9 {
			away := 2*time.Second + time.Duration(step)*250*time.Millisecond
			bubble.Run(t, fmt.Sprint(name, " for ", away), func(t *testing.T) { dialAfterRestart(t, stop, away) })
		}
	}
}

// dialAfterRestart restarts a host's router. One of the host's TCP clients then dials all its peers again and again.
func dialAfterRestart(t *testing.T, stopRouter func(*host), away time.Duration) {
	d := newDice(1)
	w := newWorld(d.fork(), t.TempDir())
	w.hasOnlyTCP = true
	w.lanLag = 15 * time.Millisecond // So clients come between a probe and its reply.
	w.begin(d)
	h := w.hosts[0]
	visitors := w.planVisits(h, time.Minute, func(*client) {})
	require.NotEmpty(t, visitors)
	visitor := visitors[0]
	stopRouter(h)
	time.Sleep(away)
	h.startRouter()
	w.locked(func() { w.redirectedTCP = 0 })
	const visits = 100
	for range visits {
		time.Sleep(10 * time.Millisecond)
		for _, peer := range w.hosts[1:] {
			w.locked(func() { visitor.connectTo(peer) })
		}
	}
	time.Sleep(2 * time.Second)
	w.end()

	require.Empty(t, w.faults)
	require.Equal(t, 1, visitor.sessions)
	require.GreaterOrEqual(t, w.redirectedTCP, visits*len(w.hosts[1:]), "the visitor's connections were redirected")
}

// After a takeover, the frames for a dead host reach its standby. If a retransmitted SYN went that way, the standby
// would serve it, and the client's next connection would go to its substitute.
//
// The SYN goes that way only while the entry host knows that the tunnel fails. Probes soon show that of any dead host.
// Here a firewall blocks the tunnel, so that their timing does not matter.
func TestClientsOfADeadHostMoveOnce(t *testing.T) {
	for seed := range skip.Size[uint64](1, 4) {
		bubble.Run(t, fmt.Sprint(seed+1), func(t *testing.T) { dialAfterPowerFailure(t, newDice(seed+1)) })
	}
}

// dialAfterPowerFailure switches a host off, whose TCP clients dial its peers before these have noticed.
func dialAfterPowerFailure(t *testing.T, d dice) {
	w := newWorld(d.fork(), t.TempDir())
	w.mode = dpr.L2
	w.blocksTunnel = true
	w.begin(d)
	h := w.hosts[0]
	visitors := w.planVisits(h, 5*time.Second, func(c *client) {
		w.after(d.seconds(0, 0.5), func() { c.connectTo(oneOf(d, w.hosts[1:]...)) })
	})
	h.powerOff()
	time.Sleep(12 * time.Second)
	w.end()

	require.Empty(t, w.faults)
	requireMovedOnce(t, visitors, h)
}

// A standby intercepts the handshakes of the clients that move, so their substitutes must know where to relay the replies.
// Otherwise they seem silent, and the connections at the address that was taken over go to another host.
func TestPeersKnowANewStandbyAtOnce(t *testing.T) {
	for seed := range skip.Size[uint64](4, 12) {
		bubble.Run(t, fmt.Sprint(seed+1), func(t *testing.T) { dialAtTakeover(t, newDice(seed+1)) })
	}
}

// dialAtTakeover switches a host off, whose TCP clients dial both of its standby's addresses as soon as there is one.
func dialAtTakeover(t *testing.T, d dice) {
	w := newWorld(d.fork(), t.TempDir())
	w.begin(d)
	h := w.hosts[0]
	var dialBoth func(*client)
	dialBoth = func(c *client) {
		standby := w.arp[h.addr]
		if standby == h {
			w.after(time.Millisecond, func() { dialBoth(c) })
			return
		}
		c.connectTo(h)
		c.connectTo(standby)
	}
	visitors := w.planVisits(h, time.Minute, dialBoth)
	h.powerOff()
	time.Sleep(5 * time.Second)
	w.end()

	require.Empty(t, w.faults)
	requireMovedOnce(t, visitors, h)
}

// When a cut ends, the standby hears the owner before the neighbours know of that. The datagrams that still come to the
// standby must not pass for redirected ones, or its own server would get them.
func TestSessionsSurviveTheEndOfATakeover(t *testing.T) {
	for name, mode := range map[string]dpr.ForwardingMode{"L2": dpr.L2, "tunnel": dpr.Tunnel} {
		bubble.Run(t, name, func(t *testing.T) { cutOffAndReturn(t, mode) })
	}
}

// cutOffAndReturn separates a host from its peers for a while. Busy UDP clients dial it all the time.
func cutOffAndReturn(t *testing.T, mode dpr.ForwardingMode) {
	d := newDice(1)
	w := newWorld(d.fork(), t.TempDir())
	require.Greater(t, len(w.hosts), 2)
	w.mode = mode
	w.udpPersistence = 0
	w.startHosts(d)
	owner := w.hosts[0]
	var players []*client
	w.locked(func() {
		for i := range byte(30) {
			c := w.addClient(netip.AddrFrom4([4]byte{198, 18, 4, i}), d)
			c.udpEntry = owner
			c.pause = 100 * time.Millisecond
			c.askAfter(d.seconds(0, 1))
			players = append(players, c)
		}
	})
	time.Sleep(4 * time.Second)
	w.locked(func() { // The owner's own sessions move, since its peers take it for dead.
		players = slices.DeleteFunc(players, func(c *client) bool { return c.session.host == owner })
	})

	owner.setLoss(1)
	time.Sleep(8 * time.Second)
	var standby *host
	w.locked(func() { standby = w.arp[owner.addr] })
	owner.setLoss(0)
	time.Sleep(5 * time.Second)
	w.end()

	require.NotEqual(t, owner.name, standby.name, "a peer has taken over")
	require.Equal(t, owner.name, w.arp[owner.addr].name, "the owner has its address again")
	isAtThirdHost := func(c *client) bool { return c.session.host != standby }
	require.True(t, slices.ContainsFunc(players, isAtThirdHost), "the standby has redirected sessions")
	for _, c := range players {
		require.Equal(t, 1, c.sessions, "the sessions of %v in:\n%s", c, &w.timeline)
	}
}

// planVisits replaces the next request of each TCP client of a host, and returns these clients. They make a pause after it.
func (w *world) planVisits(h *host, pause time.Duration, plan func(*client)) (visitors []*client) {
	w.locked(func() {
		for _, c := range w.clients {
			if c.session.host == h && !c.isUDP() {
				visitors = append(visitors, c)
				c.pause = pause
				c.request++ // This cancels the request that was planned.
				plan(c)
			}
		}
	})
	return visitors
}

func requireMovedOnce(t *testing.T, clients []*client, from *host) {
	require.NotEmpty(t, clients)
	for _, c := range clients {
		require.NotEqual(t, from.name, c.session.host.name, "%v has moved", c)
		require.Equal(t, 2, c.sessions, "%v has moved only once", c)
	}
}

const actionsPerDay = 5

// playDay plays one day, and returns its world once that has ended.
func playDay(seed uint64, folder string) *world {
	d := newDice(seed)
	w := newWorld(d.fork(), folder)
	w.hasOnlyTCP = seed%3 == 0 // Such routers restart quickly.
	w.begin(d)
	for range actionsPerDay {
		if *overlap {
			w.playOverlapping(d.fork())
			d.sleep(1, 4)
		} else {
			oneOf(d, actions...).playOn(oneOf(d, w.hosts...), d.fork())
			d.sleep(8, 12)
		}
	}
	time.Sleep(maxWait)
	w.end()
	return w
}

// playOverlapping plays an action, during which the router of another host may restart.
func (w *world) playOverlapping(d dice) {
	first := oneOf(d, actions...)
	second := oneOf(d, restart, kill)
	h := oneOf(d, w.hosts...)
	other := oneOf(d, w.hosts...)

	var overlapping sync.WaitGroup
	defer overlapping.Wait()
	if other != h && !first.isForAllHosts {
		own := d.fork()
		overlapping.Go(func() {
			own.sleep(0, 8)
			second.playOn(other, own)
		})
	}
	first.playOn(h, d)
}

// An action is what an operator does to a host, or what happens to it. It returns once all is running again.
type action struct {
	name          string
	play          func(*host, dice)
	isForAllHosts bool
}

func (a action) playOn(h *host, d dice) {
	h.w.locked(func() { h.w.note("== %s: %s", h.name, a.name) })
	a.play(h, d)
}

var (
	restart = action{name: "the router restarts", play: restartRouter}
	kill    = action{name: "the router is killed", play: crashRouter}
)

var actions = []action{
	restart,
	kill,
	{name: "the clock is set while the router restarts", play: setClock},
	{name: "all routers restart in turn", play: restartInTurn, isForAllHosts: true},
	{name: "all routers restart at once", play: restartAtOnce, isForAllHosts: true},
	{name: "reboot", play: reboot},
	{name: "power failure", play: func(h *host, d dice) { cyclePower(h, d, d.seconds(4, 35)) }},
	{name: "drain", play: drainForAWhile},
	{name: "deploy", play: deploy},
	{name: "the server restarts", play: restartServer},
	{name: "the link loses packets", play: losePackets},
	{name: "the host is cut off", play: cutOff},
}

func restartRouter(h *host, d dice) {
	h.stopRouter()
	d.sleep(0.1, 1)
	h.startRouter()
}

func crashRouter(h *host, d dice) {
	h.killRouter()
	d.sleep(1.1, 2) // systemd waits for a second
	h.startRouter()
}

// setClock sets a host's clock between two routers. At other times the clock does not matter, since hosts tell each other
// only ages.
func setClock(h *host, d dice) {
	h.stopRouter()
	d.sleep(0.1, 1)
	h.stepClock(oneOf(d, -time.Hour, -30*time.Second, 30*time.Second, time.Hour))
	h.startRouter()
}

func restartInTurn(h *host, d dice) {
	for _, each := range h.w.hosts {
		restartRouter(each, d)
		d.sleep(0, 3)
	}
}

func restartAtOnce(h *host, d dice) {
	var restarting sync.WaitGroup
	for _, each := range h.w.hosts {
		own := d.fork()
		restarting.Go(func() {
			own.sleep(0, 0.5)
			restartRouter(each, own)
		})
	}
	restarting.Wait()
}

func reboot(h *host, d dice) {
	h.stopServer()
	h.stopRouter()
	cyclePower(h, d, d.seconds(4, 15))
}

// cyclePower switches a host off and on. Its server may then start before its router, or after it.
func cyclePower(h *host, d dice, offFor time.Duration) {
	h.powerOff()
	time.Sleep(offFor)
	h.boot()

	var starting sync.WaitGroup
	serverDelay := d.seconds(0.1, 1.5)
	starting.Go(func() {
		time.Sleep(serverDelay)
		h.startServer()
	})
	d.sleep(0.3, 1.5)
	h.startRouter()
	starting.Wait()
}

func drainForAWhile(h *host, d dice) {
	h.drain()
	d.sleep(2, 6)
	h.undrain()
}

func deploy(h *host, d dice) {
	h.drain()
	d.sleep(2, 4)
	restartServer(h, d)
	d.sleep(1, 2)
	h.undrain()
}

func restartServer(h *host, d dice) {
	h.stopServer()
	d.sleep(0.3, 4)
	h.startServer()
}

func losePackets(h *host, d dice) {
	h.setLoss(oneOf(d, 0.03, 0.1))
	d.sleep(4, 10)
	h.setLoss(0)
}

// cutOff lets a host hear none of its peers for a while. It must not take their clients.
func cutOff(h *host, d dice) {
	h.setDeaf(true)
	d.sleep(8, 20)
	h.setDeaf(false)
}
