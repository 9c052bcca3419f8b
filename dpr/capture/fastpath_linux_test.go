package capture_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/capture"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/dpr/raw"
	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/lb/policies"
)

const (
	pairPort = 81
	// soon ends the wait for what a segment or the next tick shows. A review, which would show it too, comes later.
	soon = control.CarrierMemory * 2 / 3
)

// A pairWorld has a further service, whose connections the test itself accepts.
type pairWorld struct {
	*world
	listener    net.Listener
	inContainer bool
}

// newPairWorld returns a world in which b, or a container on b, serves pairPort.
func newPairWorld(t *testing.T, inContainer bool) pairWorld {
	w := pairWorld{world: newWorld(t, dpr.L2), inContainer: inContainer}
	for _, h := range []*host{w.a, w.b} {
		h.services = append(h.services, dpr.Service{Name: "pairs", Port: pairPort, Addrs: h.Addrs(), Policy: policies.LeastConnections{}})
		require.NoError(t, h.engine.SetServices(h.services))
		require.NoError(t, h.stack.SetServices(h.services))
		w.introduce(t, h)
	}
	server := w.b.Host
	if inContainer {
		var err error
		server, err = w.lab.AddContainer(w.b.Host, "container", lab.PublishedPort{Network: "tcp", Port: pairPort, To: pairPort})
		require.NoError(t, err)
	}
	w.listener = server.ListenForTest(t, "tcp", fmt.Sprint(":", pairPort))
	return w
}

// frontends returns the addresses at which connections are redirected, and then those of b's own clients.
func (w pairWorld) frontends() []netip.Addr { return slices.Concat(w.a.Addrs(), w.b.Addrs()) }

// A pair is both ends of a connection that b serves.
type pair struct{ client, server *net.TCPConn }

var usedPorts atomic.Int32

// unusedPort returns a port from which no client has dialled yet. Left to itself, the kernel might reuse the port of an
// earlier connection to b. A redirected connection would then get another port at b, and never be carried.
func unusedPort() int {
	const first, count = 10_000, 20_000 // below the kernel's own choices
	return first + int(usedPorts.Add(1))%count
}

// connect opens a connection from a port of the client.
func (w pairWorld) connect(t *testing.T, port int, frontend netip.Addr) pair {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{Port: port}, Timeout: limit}
	client, err := w.client.DialWith(t.Context(), &dialer, "tcp", netip.AddrPortFrom(frontend, pairPort).String())
	require.NoError(t, err)
	require.NoError(t, w.listener.(*net.TCPListener).SetDeadline(time.Now().Add(limit)))
	server, err := w.listener.Accept()
	require.NoError(t, err)
	p := pair{client.(*net.TCPConn), server.(*net.TCPConn)}
	t.Cleanup(p.abort)
	return p
}

// carry opens a connection that b's kernel carries.
func (w pairWorld) carry(t *testing.T, frontend netip.Addr) pair {
	t.Helper()
	p := w.connect(t, unusedPort(), frontend)
	w.awaitRoute(t, p)
	return p
}

// awaitRoute sends data both ways, until so much has passed b's engine by that its sequence number is of no use.
func (w pairWorld) awaitRoute(t *testing.T, p pair) {
	t.Helper()
	for deadline := time.Now().Add(limit); ; {
		before := w.b.countPackets()
		p.exchange(t, 20)
		if w.b.countPackets() == before {
			return
		}
		require.True(t, time.Now().Before(deadline), "the kernel does not carry the connection")
	}
}

// exchange sends some messages each way, in turns.
func (p pair) exchange(t *testing.T, messages int) {
	t.Helper()
	message := make([]byte, 8<<10)
	for range messages {
		for _, way := range []pair{p, {p.server, p.client}} {
			_, err := way.client.Write(message)
			require.NoError(t, err)
			require.NoError(t, way.server.SetReadDeadline(time.Now().Add(limit)))
			_, err = io.ReadFull(way.server, message)
			require.NoError(t, err)
		}
	}
}

func (p pair) abort() {
	closeWithReset(p.client)
	closeWithReset(p.server)
}

func (p pair) key() dpr.FlowKey {
	return dpr.FlowKey{Client: netip.MustParseAddrPort(p.client.LocalAddr().String()), Frontend: netip.MustParseAddrPort(p.client.RemoteAddr().String())}
}

func closeWithReset(c *net.TCPConn) {
	c.SetLinger(0)
	c.Close()
}

func closeInTurn(first, second *net.TCPConn) {
	first.Close()
	io.Copy(io.Discard, second)
	second.Close()
}

func (h *host) countPackets() (sum uint64) {
	for _, n := range h.engine.Stats().Verdicts {
		sum += n
	}
	return sum
}

func (h *host) stateOf(p pair) (state flowstate.State) {
	for f := range h.engine.Flows(time.Now()) {
		if f.FlowKey == p.key() {
			state = f.State
		}
	}
	return state
}

// requireOpen requires that b has these connections, and counts no others.
func (w pairWorld) requireOpen(t *testing.T, pairs ...pair) {
	t.Helper()
	for _, p := range pairs {
		require.Equal(t, flowstate.Established, w.b.stateOf(p))
	}
	require.EqualValues(t, len(pairs), w.b.engine.Live("", "pairs").Load())
}

// requireEnded waits until b has seen the end of its only connections.
func (w pairWorld) requireEnded(t *testing.T, pairs ...pair) {
	t.Helper()
	for _, p := range pairs {
		require.Eventually(t, func() bool { return w.b.stateOf(p) == flowstate.Closed }, soon, 5*time.Millisecond, p.key())
	}
	w.requireOpen(t)
	for _, family := range []string{"ip", "ip6"} {
		require.NotContains(t, w.b.Nft(t, "list map "+family+" carom routes"), "elements")
	}
}

// carryAll opens a carried connection at each frontend.
func (w pairWorld) carryAll(t *testing.T) (pairs []pair) {
	t.Helper()
	for _, frontend := range w.frontends() {
		pairs = append(pairs, w.carry(t, frontend))
	}
	w.requireOpen(t, pairs...)
	return pairs
}

func TestCarriedConnections(t *testing.T) {
	t.Parallel()
	w := newPairWorld(t, false)
	w.testEnds(t)
	w.testForgedEnds(t)

	t.Run("in a stall", func(t *testing.T) {
		pairs := w.carryAll(t)
		redirected, own := pairs[:2], pairs[2:]
		w.stall(t, w.b)
		message := make([]byte, 1)
		for _, p := range redirected {
			_, err := p.client.Write(message)
			require.NoError(t, err)
			require.NoError(t, p.server.SetReadDeadline(time.Now().Add(silence)))
			_, err = p.server.Read(message)
			require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		}
		for _, p := range own {
			p.exchange(t, 1)
		}
		w.resume(t, w.b)
		for _, p := range pairs {
			w.awaitRoute(t, p)
		}
		w.requireOpen(t, pairs...)
		for _, p := range pairs {
			closeWithReset(p.client)
		}
		w.requireEnded(t, pairs...)
	})

	t.Run("beyond their timeout", func(t *testing.T) {
		const timeout = time.Second
		pairs := w.carryAll(t)
		require.NoError(t, w.b.engine.SetTimeouts(dpr.Timeouts{Established: timeout}))
		for began := time.Now(); time.Since(began) < 2*timeout; time.Sleep(timeout / 10) {
			for _, p := range pairs {
				p.exchange(t, 1)
			}
		}
		w.requireOpen(t, pairs...)
	})

	// The old route of a redirected connection would give a peer's address to the replies for one of b's own clients.
	t.Run("of a killed program", func(t *testing.T) {
		pairs := []pair{w.carry(t, w.a.Addr4()), w.carry(t, w.a.Addr6())}
		require.NoError(t, w.b.stack.Kill())
		require.Contains(t, w.b.Nft(t, "list map ip carom routes"), "elements")
		for _, p := range pairs {
			p.abort()
		}
		w.restart(t, wiring{})
		for i, p := range pairs {
			w.awaitRoute(t, w.connect(t, int(p.key().Client.Port()), w.b.Addrs()[i]))
		}
	})

	t.Run("with a tick between a reset and its delivery", func(t *testing.T) {
		w.restart(t, wiring{stack: func(d *capture.Device) dpr.Device { return lateStack{askingStack{d}} }})
		pairs := w.carryAll(t)
		for _, p := range pairs {
			closeWithReset(p.client)
		}
		w.requireEnded(t, pairs...)
	})
}

// A lateStack delivers a reset only after the next tick, as may happen on a busy machine.
type lateStack struct{ askingStack }

func (d lateStack) Write(pkts []dpr.Packet) (int, error) {
	isReset := func(p dpr.Packet) bool {
		var h header.Packet
		return h.Parse(p.Bytes()) == header.OK && h.TCPFlags&header.RST != 0
	}
	if slices.ContainsFunc(pkts, isReset) {
		time.Sleep(cadence.Period * 3 / 2)
	}
	return d.Device.Write(pkts)
}

func TestCarriedConnectionsOfContainers(t *testing.T) {
	t.Parallel()
	w := newPairWorld(t, true)
	w.testEnds(t)
	w.testForgedEnds(t)
}

// hiddenServer leads pairPort to port 8081 without connection tracking. So no lookup finds the server, as behind IPVS.
const hiddenServer = `table inet hidden {
	chain in { type filter hook prerouting priority raw; tcp dport 81 notrack tcp dport set 8081; }
	chain out { type filter hook output priority raw; tcp sport 8081 notrack tcp sport set 81; }
}`

func TestResetsLeaveNoLoadAtAServerThatNoLookupSees(t *testing.T) {
	t.Parallel()
	w := newPairWorld(t, false)
	require.NoError(t, w.listener.Close())
	w.listener = w.b.ListenForTest(t, "tcp", ":8081")
	w.b.Nft(t, hiddenServer)
	awaitLoad := func(n int) {
		t.Helper()
		require.Eventually(t, func() bool { return int(w.b.engine.Live("", "pairs").Load()) == n }, soon, time.Millisecond)
	}

	pairs := w.carryAll(t)
	for _, p := range pairs {
		seq, err := lab.WrongSeq(p.client, rand.New(rand.NewPCG(1, 2)))
		require.NoError(t, err)
		require.NoError(t, w.client.Send(dprtest.TCP(p.key().Client, p.key().Frontend, dprtest.Options{Flags: dprtest.RST, Seq: seq})))
	}
	awaitLoad(0)
	for _, p := range pairs {
		w.awaitRoute(t, p)
	}
	w.requireOpen(t, pairs...) // These resets were forged.

	for _, p := range pairs {
		closeWithReset(p.client)
	}
	awaitLoad(0)
}

func (w pairWorld) testEnds(t *testing.T) {
	for name, end := range map[string]func(*testing.T, pair){
		"the client closes": func(_ *testing.T, p pair) { closeInTurn(p.client, p.server) },
		"the server closes": func(_ *testing.T, p pair) { closeInTurn(p.server, p.client) },
		"the client resets": func(_ *testing.T, p pair) { closeWithReset(p.client) },
		"the server resets": func(_ *testing.T, p pair) { closeWithReset(p.server) },
		"the client half-closes, and the server closes later": func(t *testing.T, p pair) {
			p.halfClose(t)
			closeInTurn(p.server, p.client)
		},
		"the client half-closes, and resets later": func(t *testing.T, p pair) {
			p.halfClose(t)
			closeWithReset(p.client)
		},
	} {
		t.Run(name, func(t *testing.T) {
			pairs := w.carryAll(t)
			for _, p := range pairs {
				end(t, p)
			}
			w.requireEnded(t, pairs...)
		})
	}
}

// halfClose lets the client send its FIN, and then get a long response.
func (p pair) halfClose(t *testing.T) {
	require.NoError(t, p.client.CloseWrite())
	_, err := io.Copy(io.Discard, p.server)
	require.NoError(t, err)
	response := make([]byte, 1<<20)
	go p.server.Write(response)
	_, err = io.CopyN(io.Discard, p.client, int64(len(response)))
	require.NoError(t, err)
}

// testForgedEnds lets a third party on the link send blind FINs and resets, through the entry host and past it.
func (w pairWorld) testForgedEnds(t *testing.T) {
	forger, err := w.lab.AddHost("forger", netip.MustParsePrefix("10.0.0.66/24"), netip.MustParsePrefix("fd00::66/64"))
	require.NoError(t, err)
	dice := rand.New(rand.NewPCG(1, 2))
	forge := func(t *testing.T, p pair, flags dprtest.Flags) {
		seq, err := lab.WrongSeq(p.client, dice)
		require.NoError(t, err)
		before := w.b.countPackets()
		require.NoError(t, forger.Send(dprtest.TCP(p.key().Client, p.key().Frontend, dprtest.Options{Flags: flags, Seq: seq, Ack: dice.Uint32()})))
		require.Eventually(t, func() bool { return w.b.countPackets() > before }, limit, time.Millisecond)
	}
	for _, via := range []*host{w.a, w.b} {
		for _, addr := range w.a.Addrs() {
			forger.SetNeighbour(t, addr, via.Host, netlink.NUD_PERMANENT)
		}
		for name, flags := range map[string]dprtest.Flags{"FINs": dprtest.FIN | dprtest.ACK, "resets": dprtest.RST} {
			t.Run(fmt.Sprint("forged ", name, " via ", via.Name()), func(t *testing.T) {
				pairs := w.carryAll(t)
				for _, p := range pairs {
					forge(t, p, flags)
					forge(t, p, flags) // The first has taken the route away.
				}
				if w.inContainer {
					// NAT leaves out a segment that does not fit, so b's own stack resets it. A lookup must correct that.
					require.Eventually(t, func() bool { return w.b.countOpen(pairs) == len(pairs) }, soon, time.Millisecond)
				} else {
					w.requireOpen(t, pairs...)
				}
				for _, p := range pairs {
					w.awaitRoute(t, p)
				}
				w.requireOpen(t, pairs...)
				require.EqualValues(t, 2, w.a.countOpen(pairs), "at the entry host")

				// A forged end must not hide the true one, even after the lookup that it has caused.
				for _, p := range pairs {
					forge(t, p, flags)
				}
				time.Sleep(cadence.Period * 3 / 2)
				for _, p := range pairs {
					closeWithReset(p.client)
				}
				w.requireEnded(t, pairs...)
			})
		}
	}
}

func (h *host) countOpen(pairs []pair) (n int) {
	for _, p := range pairs {
		if h.stateOf(p) == flowstate.Established {
			n++
		}
	}
	return n
}

// A wiring has what a program puts around the devices of its router. Each field may be nil.
type wiring struct {
	tun     func(dpr.Device) dpr.Device
	stack   func(*capture.Device) dpr.Device
	network func(*raw.Socket) dpr.Writer
}

// restart gives b a new engine and a new router, until the test ends.
func (w pairWorld) restart(t *testing.T, wrap wiring) {
	h := w.b
	require.NoError(t, h.stack.Close())
	require.Eventually(t, func() bool { // A process that another test is starting holds the TUN for a moment.
		_, err := h.Netlink().LinkByName(datapath.TUNName)
		return err != nil
	}, limit, time.Millisecond)
	engine, err := dpr.New(dpr.Config{Services: h.services, Mode: dpr.L2, MaxFlows: 1000})
	require.NoError(t, err)
	device := lab.CallOn(t, h, func() (*tun.Interface, error) { return tun.Open("tun%d") })
	network := lab.CallOn(t, h, raw.Open)
	cfg := capture.Config{TUN: device, Name: device.Name, Services: h.services, Logger: h.log.Logger()}
	if wrap.tun != nil {
		cfg.TUN = wrap.tun(device)
	}
	require.NoError(t, h.Do(func() (err error) { h.stack, err = capture.Open(cfg); return err }))
	router := dpr.Router{Engine: engine, Stack: h.stack, Network: network}
	if wrap.stack != nil {
		router.Stack = wrap.stack(h.stack)
	}
	if wrap.network != nil {
		router.Network = wrap.network(network)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- router.Run(ctx) }()
	former := h.engine
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-ended)
		require.NoError(t, network.Close())
		require.NoError(t, engine.Close())
		h.engine = former
	})
	h.engine = engine
	w.introduce(t, h)
	w.resume(t, h)
}

// These wrappers count the packets that they see.
type (
	countingTUN struct {
		dpr.Device
		seen *atomic.Int64
	}
	countingStack struct {
		*capture.Device
		seen *atomic.Int64
	}
	countingNetwork struct {
		*raw.Socket
		seen *atomic.Int64
	}
)

func (d countingTUN) Read(pkts []dpr.Packet) (int, error) {
	n, err := d.Device.Read(pkts)
	d.seen.Add(int64(n))
	return n, err
}

func (d countingStack) Read(pkts []dpr.Packet) (int, error) {
	n, err := d.Device.Read(pkts)
	d.seen.Add(int64(n))
	return n, err
}

func (s countingNetwork) Write(pkts []dpr.Packet) (int, error) {
	s.seen.Add(int64(len(pkts)))
	return s.Socket.Write(pkts)
}

type askingStack struct{ *capture.Device }

func (d askingStack) Carrier(*dpr.Router) control.LocalCarrier { return d.Device.Carrier(nil) }

func TestWhoGetsCarrying(t *testing.T) {
	t.Parallel()
	w := newPairWorld(t, false)
	var seen atomic.Int64
	wrapTUN := func(d dpr.Device) dpr.Device { return countingTUN{d, &seen} }
	for name, test := range map[string]struct {
		wiring
		perExchange int64 // how many packets the wrapper must see, or 0 if the kernel must carry them
	}{
		"no wrapper":               {wiring{}, 0},
		"a wrapper that asks":      {wiring{tun: wrapTUN, stack: func(d *capture.Device) dpr.Device { return askingStack{d} }}, 0},
		"a wrapper of the Device":  {wiring{stack: func(d *capture.Device) dpr.Device { return countingStack{d, &seen} }}, 2},
		"a wrapper of the TUN":     {wiring{tun: wrapTUN}, 2},
		"a wrapper of the Network": {wiring{network: func(s *raw.Socket) dpr.Writer { return countingNetwork{s, &seen} }}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			w.restart(t, test.wiring)
			for _, frontend := range w.frontends() {
				p := w.connect(t, unusedPort(), frontend)
				if test.perExchange == 0 {
					w.awaitRoute(t, p)
					continue
				}
				const exchanges = 50
				before := seen.Load()
				p.exchange(t, exchanges)
				require.GreaterOrEqual(t, seen.Load()-before, exchanges*test.perExchange, frontend)
			}
		})
	}
}
