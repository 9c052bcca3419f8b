package dpr_test

import (
	"slices"
	"time"

	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/dpr"
)

// This file has the histories that the model of connection slots plays.

// A slotSetup is a cluster at the start of a history.
type slotSetup struct {
	Limits [numSlotHosts]int
	// LinkMillis has, for each host, the delay of the link between the two others.
	LinkMillis [numSlotHosts]int
	Mode       dpr.ForwardingMode
	// LossPercent is the share of the packets that each link loses. JitterMillis is the most by which it delays a packet
	// further, which reorders them.
	LossPercent, JitterMillis int
	Seed                      uint64
}

type slotAction string

const (
	dials          slotAction = "dial"
	givesUp        slotAction = "give up"
	goesDeaf       slotAction = "go deaf"
	halfCloses     slotAction = "half-close"
	resets         slotAction = "reset"
	reusesPort     slotAction = "reuse a port"
	serverRestarts slotAction = "restart a server"
	routerRestarts slotAction = "restart a router"
	drains         slotAction = "drain" // or end a drain
	limitChanges   slotAction = "change a limit"
)

// A slotEvent is an action, with the fields that it needs.
type slotEvent struct {
	AfterMillis int
	Action      slotAction
	Host        int
	Client      int  // counted back from the latest that has a socket
	Count       int  // of the clients that dial, or the new limit
	Millis      int  // how long the server works for a client, or how long a restart takes
	Resets      bool // the server's connections, or the earlier connection on a reused port

	// These describe new clients.
	Chosen     int // the host that the policy chooses
	Stack      int // the index in synPauses
	LinkMillis int
	IPv6       bool
	DeafMillis int // for how long they hear nothing; also for a client that goes deaf
}

const forever = 1_000_000 // milliseconds

var (
	anyHost  = rapid.IntRange(0, numSlotHosts-1)
	anyLimit = rapid.IntRange(1, 4)
	anyDelay = rapid.IntRange(0, 20)
)

// drawSetup draws a cluster whose links lose nothing.
func drawSetup(t *rapid.T) (s slotSetup) {
	for i := range numSlotHosts {
		s.Limits[i] = anyLimit.Draw(t, "limit")
		s.LinkMillis[i] = anyDelay.Draw(t, "link")
	}
	s.Mode = rapid.SampledFrom([]dpr.ForwardingMode{dpr.L2, dpr.Tunnel, dpr.TunnelAndBack}).Draw(t, "mode")
	return s
}

func drawLossySetup(t *rapid.T) slotSetup {
	s := drawSetup(t)
	if rapid.Bool().Draw(t, "is lossy") {
		s.LossPercent = rapid.SampledFrom([]int{0, 2, 10, 25}).Draw(t, "loss")
		s.JitterMillis = anyDelay.Draw(t, "jitter")
		s.Seed = rapid.Uint64Range(0, 1000).Draw(t, "seed")
	}
	return s
}

// drawEvents draws about 30 events. The slices of rapid are much shorter.
func drawEvents(t *rapid.T) (events []slotEvent) {
	t.Repeat(map[string]func(*rapid.T){"add": func(t *rapid.T) { events = append(events, drawEvent(t)) }})
	return events
}

func drawEvent(t *rapid.T) slotEvent {
	e := slotEvent{
		AfterMillis: rapid.SampledFrom([]int{0, 1, 5, 30, 100, 400, 1100, 3600}).Draw(t, "after"),
		Action: rapid.SampledFrom([]slotAction{
			dials, dials, dials, dials, givesUp, goesDeaf, halfCloses, resets, reusesPort, serverRestarts, routerRestarts, drains, limitChanges,
		}).Draw(t, "action"),
	}
	switch e.Action {
	case dials:
		e.Host = anyHost.Draw(t, "host")
		e.Count = rapid.IntRange(1, 8).Draw(t, "clients")
		e.LinkMillis = anyDelay.Draw(t, "link")
		e.IPv6 = rapid.Bool().Draw(t, "IPv6")
		e.DeafMillis = rapid.SampledFrom([]int{0, 0, 0, 0, 3500, 2500, forever}).Draw(t, "deaf")
		e.drawClient(t)
	case reusesPort:
		e.Client = rapid.IntRange(0, 15).Draw(t, "client")
		e.Resets = rapid.Bool().Draw(t, "resets")
		e.drawClient(t)
	case serverRestarts, routerRestarts:
		e.Host = anyHost.Draw(t, "host")
		e.Millis = rapid.SampledFrom([]int{0, 50, 700, 2000}).Draw(t, "down")
		e.Resets = e.Action == serverRestarts && rapid.Bool().Draw(t, "resets")
	case goesDeaf:
		e.Client = rapid.IntRange(0, 15).Draw(t, "client")
		e.DeafMillis = rapid.SampledFrom([]int{forever, 3500, 500}).Draw(t, "deaf")
	case drains:
		e.Host = anyHost.Draw(t, "host")
	case limitChanges:
		e.Host = anyHost.Draw(t, "host")
		e.Count = anyLimit.Draw(t, "limit")
	default:
		e.Client = rapid.IntRange(0, 15).Draw(t, "client")
	}
	return e
}

func (e *slotEvent) drawClient(t *rapid.T) {
	e.Chosen = anyHost.Draw(t, "chosen")
	e.Stack = rapid.IntRange(0, len(synPauses)-1).Draw(t, "stack")
	e.Millis = rapid.SampledFrom([]int{2000, 300, 6000, 20, 15000}).Draw(t, "work")
}

func (w *slotWorld) play(e slotEvent) {
	w.run(millis(e.AfterMillis))
	w.t.Logf("%v: %s", w.now, e.Action)
	h := w.hosts[e.Host]
	switch e.Action {
	case dials:
		for range e.Count {
			w.dial(e, nil)
		}
	case serverRestarts:
		h.server.restart(millis(e.Millis), e.Resets)
	case routerRestarts:
		if h.router != nil {
			h.stopRouter()
			w.after(millis(e.Millis), h.startRouter)
		}
	case drains:
		w.toggleDrain(h)
	case limitChanges:
		h.limit = e.Count
		h.configure()
	default:
		w.playClient(e)
	}
}

func (w *slotWorld) playClient(e slotEvent) {
	candidates := slices.DeleteFunc(slices.Clone(w.clients), func(c *slotClient) bool {
		if e.Action == reusesPort {
			return w.byPort[c.from] != c
		}
		return !c.hasSocket()
	})
	if len(candidates) == 0 {
		return
	}
	c := candidates[len(candidates)-1-e.Client%len(candidates)]
	switch e.Action {
	case givesUp:
		c.giveUp()
	case goesDeaf:
		c.deafUntil = w.now + millis(e.DeafMillis)
	case halfCloses:
		c.halfClose()
	case resets:
		c.reset()
	case reusesPort:
		if e.Resets {
			c.reset()
		}
		c.giveUp()
		w.dial(e, c)
	}
}

// toggleDrain begins or ends a drain. The last host that serves does not drain.
func (w *slotWorld) toggleDrain(h *slotHost) {
	othersServe := slices.ContainsFunc(w.hosts[:], func(other *slotHost) bool { return other != h && !other.isDraining })
	h.isDraining = !h.isDraining && othersServe
	for _, each := range w.hosts {
		each.configure()
	}
}

// settle mends the links, and waits until all handshakes and connections have ended. Deaf clients leave after a while.
func (w *slotWorld) settle() {
	w.run(5 * time.Second)
	for _, c := range w.clients {
		if c.isDeaf() {
			c.giveUp()
		}
	}
	w.isMended = true
	isBusy := func(h *slotHost) bool { return len(h.server.sockets) > 0 }
	for slices.ContainsFunc(w.hosts[:], isBusy) || slices.ContainsFunc(w.clients, (*slotClient).awaitsAnswer) {
		w.run(time.Second)
	}
}
