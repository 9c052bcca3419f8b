package chaos

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A world is a LAN with hosts and clients.
type world struct {
	folder string // for the routers' files
	began  time.Time
	hosts  []*host
	wire   chan frame
	dying  sync.WaitGroup // the routers that were killed, until their goroutines have ended

	mode           dpr.ForwardingMode
	blocksTunnel   bool          // a firewall drops the tunnel's datagrams, so no replies can be relayed
	hasOnlyTCP     bool          // so a new router need not listen for UDP sessions, and joins as soon as it has met its peers
	lanLag         time.Duration // how much longer than wireDelay each frame takes
	controlLag     time.Duration // the longest delay of a message on the control channel
	webPolicy      lb.Policy     // nil for the default
	webPersistence time.Duration
	udpPersistence time.Duration

	// mu guards the rest, and all that changes in hosts, kernels, sockets and clients.
	mu      sync.Mutex
	chance  dice
	arp     map[netip.Addr]*host // which host gets the frames for an address
	clients map[netip.Addr]*client
	isOver  bool

	timeline                     strings.Builder
	faults                       []string
	redirectedTCP, redirectedUDP int // the answers that came from another host than the client had dialled
}

const persistence = 5 * time.Minute

// newWorld returns a random cluster whose hosts are switched off.
func newWorld(d dice, folder string) *world {
	w := &world{
		folder:         folder,
		began:          time.Now(),
		wire:           make(chan frame, 4096),
		mode:           oneOf(d, dpr.NoPath, dpr.NoPath, dpr.Tunnel),
		controlLag:     oneOf(d, time.Millisecond, 20*time.Millisecond),
		webPolicy:      oneOf[lb.Policy](d, nil, policies.Random{}), // the default's hash would hide a lost binding
		webPersistence: persistence,
		udpPersistence: oneOf(d, 0, 0, persistence),
		chance:         d.fork(),
		arp:            make(map[netip.Addr]*host),
		clients:        make(map[netip.Addr]*client),
	}
	for i := range oneOf(d, 2, 3, 3, 3, 4) {
		addr := netip.AddrFrom4([4]byte{198, 18, 0, byte(i + 1)})
		w.hosts = append(w.hosts, &host{w: w, number: i, name: string(rune('a' + i)), addr: addr})
	}
	w.note("%d hosts, forwarding mode %v, control lag %v, policy %T, persistence of UDP %v",
		len(w.hosts), w.mode, w.controlLag, w.webPolicy, w.udpPersistence)
	go w.runWire()
	return w
}

func (w *world) locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

// after calls f later, under the lock. The caller holds the lock.
func (w *world) after(d time.Duration, f func()) {
	if !w.isOver {
		time.AfterFunc(d, func() { w.locked(f) })
	}
}

// note adds a line to the timeline. The caller holds the lock.
func (w *world) note(format string, args ...any) {
	fmt.Fprintf(&w.timeline, "%8.3f %s\n", time.Since(w.began).Seconds(), fmt.Sprintf(format, args...))
}

// fail records a fault. The caller holds the lock.
func (w *world) fail(format string, args ...any) {
	fault := fmt.Sprintf(format, args...)
	w.note("FAULT: %s", fault)
	w.faults = append(w.faults, fault)
}

// begin starts the hosts and then the clients, and returns once most of these have sessions.
func (w *world) begin(d dice) {
	w.startHosts(d)
	w.addClients(d.fork())
	time.Sleep(5 * time.Second)
}

// startHosts returns once all hosts have joined.
func (w *world) startHosts(d dice) {
	for _, h := range w.hosts {
		h.boot()
		h.startServer()
	}
	for _, h := range w.hosts {
		h.startRouter()
		d.sleep(0, 0.3)
	}
	time.Sleep(4 * time.Second)
}

// end ends the day, and all goroutines.
func (w *world) end() {
	w.locked(func() {
		for _, c := range w.clients {
			c.judgeWait()
		}
		w.isOver = true
		close(w.wire)
	})
	for _, h := range w.hosts {
		h.endProcess()
	}
	w.dying.Wait()
	time.Sleep(time.Minute) // until the last timers have run
}

// dice make the random choices of one goroutine.
type dice struct{ *rand.Rand }

func newDice(seed uint64) dice { return dice{rand.New(rand.NewPCG(seed, 0))} }

// fork returns dice whose use does not change the later throws of d.
func (d dice) fork() dice { return newDice(d.Uint64()) }

// seconds returns a time between two numbers of seconds.
func (d dice) seconds(least, most float64) time.Duration {
	return time.Duration((least + d.Float64()*(most-least)) * float64(time.Second))
}

func (d dice) sleep(least, most float64) { time.Sleep(d.seconds(least, most)) }

func oneOf[T any](d dice, list ...T) T { return list[d.IntN(len(list))] }

// lasts reports whether a deadline is still to come.
func lasts(until time.Time) bool { return time.Now().Before(until) }

// must ends the test binary after a mistake in the rig. Most callers do not run on the test's goroutine.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
