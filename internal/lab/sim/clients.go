package sim

import (
	"iter"
	"math/rand/v2"
	"time"
)

// An Arrival is a connection as a client begins it.
type Arrival struct {
	// At is when the connection arrives, and Work how long a host of speed 1 takes to serve
	// it. A lifetime is a second here.
	At, Work time.Duration
	// Entry is the index of the host that the client dials.
	Entry int
	// Later are the requests that follow the first on the same connection.
	Later []Request
}

// A Request is sent the time Think after the last response, and needs the service time Work.
type Request struct{ Think, Work time.Duration }

// Arrivals returns the connections of a scenario, in order of time. They are the same as in
// Run, so a real cluster can be given the same ones. It returns an error if the scenario is
// invalid.
func (sc Scenario) Arrivals() (iter.Seq[Arrival], error) {
	if err := sc.Validate(); err != nil {
		return nil, err
	}
	sc = sc.WithDefaults()
	return func(yield func(Arrival) bool) {
		c, length := newClients(&sc), lifetimes(sc.Length)
		for at := c.next(0); at <= length; {
			next := c.next(at)
			entry, work, arrives := c.dial(at)
			if arrives && !yield(Arrival{At: at, Work: work, Entry: entry, Later: c.drawLater()}) {
				return
			}
			at = next
		}
	}, nil
}

// clients draw the connections.
type clients struct {
	arrivals, services *rand.Rand
	entry              entry
	service            service
	crowd              Crowd
	crowded            int // the number of hosts that the crowd dials
	requests           int // the mean for a connection
	think              float64
	gap                time.Duration // mean time between arrivals
}

func newClients(sc *Scenario) *clients {
	c := &clients{
		arrivals: stream(sc.Seed, 1), services: stream(sc.Seed, 2), crowd: sc.Crowd, requests: sc.Requests, think: sc.Think,
		gap: time.Duration(float64(time.Second) / (sc.rate() * sc.Crowd.Times)),
	}
	c.crowded = 1
	if sc.Sites > 0 {
		c.crowded = sc.Hosts / sc.Sites
	}
	c.service, _ = parseService(sc.Service)
	c.entry, _ = parseEntry(sc.Entry, sc.Hosts)
	return c
}

// next draws the time of the next arrival after now.
func (c *clients) next(now time.Duration) time.Duration {
	return now + time.Duration(c.arrivals.ExpFloat64()*float64(c.gap))
}

// dial draws the host that a client dials, and its service time. Arrivals are drawn at the
// rate of a crowd. Without a crowd, the additional ones are dropped.
func (c *clients) dial(now time.Duration) (entry int, work time.Duration, arrives bool) {
	extra := c.crowd.Times > 1 && c.arrivals.Float64()*c.crowd.Times >= 1
	entry = c.entry(c.arrivals)
	work = time.Duration(c.service(c.services) * float64(time.Second))
	if extra {
		at := now.Seconds() - c.crowd.At
		return entry % c.crowded, work, at >= 0 && at < c.crowd.For
	}
	return entry, work, true
}

// drawLater draws the requests that follow a connection's first.
func (c *clients) drawLater() (list []Request) {
	if c.requests > 1 {
		for range c.services.IntN(2*c.requests - 1) {
			list = append(list, Request{lifetimes(c.think * c.services.ExpFloat64()), lifetimes(c.service(c.services))})
		}
	}
	return list
}
