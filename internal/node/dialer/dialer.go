// Package dialer connects a program to the services of its own cluster. The router makes a Plan for each service that
// the program dials, whenever it rebuilds its pickers. The dialer outlasts the routers, as its connections do.
package dialer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A Dialer is the inside of Node.DialContext. Any goroutine may use it. The zero Dialer has no services, and cannot dial.
type Dialer struct {
	connect  func(context.Context, netip.AddrPort) (net.Conn, error)
	planOf   func(service string) *Plan
	wanted   chan struct{}
	services sync.Map // of *Service, by name
}

// New returns a dialer that opens its sockets with connect. planOf returns a service's latest plan, or nil while that
// is being made.
func New(connect func(context.Context, netip.AddrPort) (net.Conn, error), planOf func(service string) *Plan) *Dialer {
	return &Dialer{connect: connect, planOf: planOf, wanted: make(chan struct{}, 1)}
}

// Wanted is signalled when a service needs its first plan.
func (d *Dialer) Wanted() <-chan struct{} { return d.wanted }

// ListServices returns the names of the services that need plans.
func (d *Dialer) ListServices() (names []string) {
	for name := range d.services.Range {
		names = append(names, name.(string))
	}
	return names
}

// Service returns the connections to a service, or nil if it is not dialled.
func (d *Dialer) Service(name string) *Service {
	s, _ := d.services.Load(name)
	service, _ := s.(*Service)
	return service
}

// Forget ends the plans for a name that is no service's, until it is dialled again. Open connections keep the name.
func (d *Dialer) Forget(name string) {
	s := d.Service(name)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.conns) == 0 {
		d.services.Delete(name)
	}
}

// want returns the connections to a service, and has plans made for it from now on.
func (d *Dialer) want(name string) *Service {
	if s := d.Service(name); s != nil {
		return s
	}
	epoch := time.Now().Add(-time.Hour) // A snapshot's Taken must be above 0.
	s, _ := d.services.LoadOrStore(name, &Service{Epoch: epoch, conns: make(map[*conn]bool)})
	cadence.Signal(d.wanted)
	return s.(*Service)
}

const (
	// silence is how long a host may take to accept, before the next one is dialled, too. The engine waits as long.
	silence = 150 * time.Millisecond
	// planInterval is how soon a call that has no host left first looks for a newer plan.
	planInterval = 5 * time.Millisecond
	// maxWait ends the wait for a router that is stuck. One that works ends it sooner, with a plan that is not pending.
	maxWait = 2 * flow.MaxRestartTime
)

// DialContext is Node.DialContext.
func (d *Dialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := parseCall(network, address)
	if err != nil {
		return nil, err
	}
	if to, err := netip.ParseAddrPort(address); err == nil {
		return d.connect(ctx, to) // pgx cancels a query at its connection's RemoteAddr.
	}
	turns, endTurns := context.WithCancel(ctx)
	defer endTurns()
	c.endTurns = endTurns
	conn, err := d.takeTurns(turns, c)
	if err != nil {
		return nil, c.wrap(cmp.Or(ctx.Err(), err))
	}
	return conn, nil
}

// takeTurns dials the call's next host, and then the others. As in Happy Eyeballs (RFC 8305), a silent host's turn goes on
// beside the next one, since it may only be far away or have lost the SYN. A host that accepts in time costs no goroutine.
func (d *Dialer) takeTurns(ctx context.Context, c *call) (net.Conn, error) {
	host, err := d.awaitHost(ctx, c)
	if err != nil {
		return nil, err
	}
	c.tried = append(c.tried, host.ID)
	c.openTurns.Add(1)
	service := d.want(c.service)
	own := service.open(host)

	var other net.Conn
	othersEnded := make(chan error, 1)
	dialOthers := func() {
		conn, err := d.takeTurns(ctx, c)
		other = conn
		othersEnded <- err
	}
	impatience := time.AfterFunc(patience(ctx, host), dialOthers)
	socket, err := d.connect(ctx, c.addrAt(host))
	c.openTurns.Add(-1)
	wasAlone := impatience.Stop()
	if err == nil {
		service.establish(own, socket)
		c.endTurns()
		if !wasAlone && <-othersEnded == nil {
			other.Close()
		}
		return own, nil
	}
	service.release(own)
	if wasAlone {
		dialOthers()
	}
	if othersErr := <-othersEnded; othersErr != nil {
		return nil, errors.Join(err, othersErr)
	}
	return other, nil
}

// awaitHost returns the host that has the next turn. If none is left, it looks at newer plans for as long as a router may
// be starting, or a silent host's turn goes on.
func (d *Dialer) awaitHost(ctx context.Context, c *call) (*Host, error) {
	for ctx.Err() == nil {
		plan := d.planOf(c.service)
		host, whyNone := plan.choose(c)
		if host != nil {
			return host, nil
		}
		waited := time.Since(c.began)
		mayGetHost := plan.isPending() && waited < maxWait
		if !mayGetHost && c.openTurns.Load() == 0 {
			return nil, whyNone
		}
		d.want(c.service)
		cadence.Sleep(ctx, min(planInterval+waited/4, silence))
	}
	return nil, ctx.Err()
}

// patience returns how long to wait for a host alone. It leaves the next host half of the time until ctx's deadline.
func patience(ctx context.Context, host *Host) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(silence+host.Price, time.Until(deadline)/2)
	}
	return silence + host.Price
}

// A call is one use of DialContext.
type call struct {
	network, service string
	port             uint16
	hash             uint64 // takes the place of lb.Flow.Conn, since the connection has no port yet
	began            time.Time
	tried            []string // the IDs of the hosts that have had their turn; only the latest turn uses it
	openTurns        atomic.Int32
	endTurns         func()
}

func parseCall(network, address string) (*call, error) {
	name, port, _ := net.SplitHostPort(address)
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil || name == "" {
		return nil, fmt.Errorf("node: dial %q: give a service's name and port, such as stock:9000", address)
	}
	c := &call{began: time.Now(), network: network, service: name, port: uint16(number), hash: rand.Uint64()}
	if !slices.Contains([]string{"tcp", "tcp4", "tcp6"}, network) {
		return nil, c.wrap(net.UnknownNetworkError(network))
	}
	return c, nil
}

// wrap gives an error the type of a net.Dialer's, by which clients tell that no request was sent.
func (c *call) wrap(err error) error {
	return &net.OpError{Op: "dial", Net: c.network, Addr: c, Err: err}
}

// Network and String make a call the net.Addr of its error.
func (c *call) Network() string { return c.network }
func (c *call) String() string  { return fmt.Sprintf("%s:%d", c.service, c.port) }

// addrAt returns where the call reaches a host. It is not valid if the host lacks the port or the IP version.
func (c *call) addrAt(h *Host) netip.AddrPort {
	hasPort := func(r [2]uint16) bool { return r[0] <= c.port && c.port <= r[1] }
	if len(h.Ports) > 0 && !slices.ContainsFunc(h.Ports, hasPort) {
		return netip.AddrPort{}
	}
	for _, a := range h.Addrs {
		if c.network == "tcp" || a.Is4() == (c.network == "tcp4") {
			return netip.AddrPortFrom(a, c.port)
		}
	}
	return netip.AddrPort{}
}
