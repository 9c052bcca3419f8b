package sockmeter

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// A cell is the counter of one service, shared with the BPF program (struct
// counter there).
type cell struct {
	// live is the number of established connections.
	live atomic.Int32
	// events counts changes of live. The program counts the event first.
	events atomic.Uint32
	// opened is the number of connections accepted so far.
	opened atomic.Uint32
	// away is the part of live whose sockets are in other network namespaces.
	away atomic.Int32
	_    [48]byte
}

// A Meter counts the established connections of services in one network namespace: that of
// the thread that called [Open]. Any goroutine may call its methods.
type Meter struct {
	log    *slog.Logger
	period time.Duration
	netns  uint64 // cookie of the namespace
	kernel *kernel

	// cells and ports are shared with the BPF program, or ordinary memory in mode Poll.
	cells []cell
	ports *[65536]uint16

	mu       sync.Mutex
	closed   bool
	diag     *diag
	services []Service
	slots    map[string]uint16 // of all names that were ever used
}

// Open starts counting in the network namespace of the calling thread. When it returns, the
// counts are right. It starts no goroutine: see [Meter.Run].
//
// In mode Exact, and in Auto if possible, it attaches a program to the cgroup, next to
// those of others. The program is removed when the meter is closed or the process ends.
func Open(c Config) (*Meter, error) {
	c, err := c.withDefaults()
	if err != nil {
		return nil, err
	}
	m := &Meter{log: c.Logger, period: c.Period, slots: make(map[string]uint16)}
	if m.diag, err = openDiag(); err != nil {
		return nil, err
	}
	if err := m.start(c); err != nil {
		m.abandon()
		return nil, err
	}
	if m.period == 0 {
		m.period = defaultAudit
		if m.kernel == nil {
			m.period = defaultPoll
		}
	}
	return m, nil
}

// start chooses the mode and counts for the first time.
func (m *Meter) start(c Config) (err error) {
	m.netns, err = m.diag.netns()
	if c.Mode != Poll && err == nil {
		m.kernel, err = openKernel(c.Cgroup, c.Arrivals, m.netns)
	}
	switch {
	case m.kernel != nil:
		m.cells, m.ports = m.kernel.cells, m.kernel.ports
	case c.Mode == Exact:
		return err
	default:
		if c.Mode == Auto {
			m.log.Warn("sockmeter: counts come from polling", "reason", err)
		}
		m.cells, m.ports = make([]cell, maxServices+1), new([65536]uint16)
	}
	return m.SetServices(c.Services)
}

// Mode returns Exact or Poll: how the meter counts.
func (m *Meter) Mode() Mode {
	if m.kernel != nil {
		return Exact
	}
	return Poll
}

// Counter returns the number of established connections of the named service, or nil if
// there is no such service. The counter may be read at any time and must not be written. It
// is valid for the life of the process: after [Meter.Close] it keeps its last value, and a
// service that is removed and added again gets the same counter.
func (m *Meter) Counter(name string) *atomic.Int32 {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.services {
		if s.Name == name {
			return &m.cells[m.slots[name]].live
		}
	}
	return nil
}

// Opened returns the number of the service's connections that have been established since
// Open; it wraps. Like Counter it returns a pointer to the kernel's counter. It is nil for
// an unknown service, and in mode Poll, which does not see connections open.
func (m *Meter) Opened(name string) *atomic.Uint32 {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.services {
		if s.Name == name && m.Mode() == Exact {
			return &m.cells[m.slots[name]].opened
		}
	}
	return nil
}

// SetServices replaces the services. Counters of services that stay continue. When it
// returns, the counts of new services, and of those whose ports changed, are right. In mode
// Exact, call it in the meter's network namespace. If the error is about the argument,
// nothing has changed.
func (m *Meter) SetServices(services []Service) error {
	if err := checkServices(services); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return errClosed
	}
	if err := m.assign(services); err != nil {
		return err
	}
	m.fillPorts()
	if m.kernel != nil {
		if err := m.kernel.adopt(m.netns); err != nil {
			// The audit below corrects the counts. Later audits do so again as connections
			// end that could not be adopted.
			m.log.Warn("sockmeter: audits count the connections that were already open", "reason", err)
		}
	}
	_, err := m.audit()
	return err
}

// assign gives every new name a slot.
func (m *Meter) assign(services []Service) error {
	fresh := 0
	for _, s := range services {
		if _, ok := m.slots[s.Name]; !ok {
			fresh++
		}
	}
	if len(m.slots)+fresh > maxServices {
		return errTooMany
	}
	for _, s := range services {
		if _, ok := m.slots[s.Name]; !ok {
			m.slots[s.Name] = uint16(len(m.slots) + 1)
		}
	}
	m.services = append([]Service(nil), services...)
	return nil
}

// fillPorts updates the port table. Entries that stay are not touched, since the kernel
// reads the table meanwhile.
func (m *Meter) fillPorts() {
	var want [65536]uint16
	for _, s := range m.services {
		for p := int(s.Port); p <= int(s.last()); p++ {
			want[p] = m.slots[s.Name]
		}
	}
	for p, slot := range want {
		if m.ports[p] != slot {
			m.ports[p] = slot
		}
	}
}

// Listening reports whether a TCP socket of the namespace listens on the port and would
// accept a connection to addr. Such a socket is bound to that address or to the wildcard of
// its family. The IPv6 wildcard accepts IPv4, too, unless the socket is restricted to IPv6.
// With the zero Addr, any listener on the port will do.
//
// Sockets bound to an interface count like any other. If a host's server does not listen,
// the host should report the service as unhealthy.
func (m *Meter) Listening(addr netip.Addr, port uint16) (bool, error) {
	return m.has(protoTCP, stateListen, addr, port)
}

// Bound is Listening for UDP: it reports whether a socket receives datagrams to addr and
// the port from any client. It fails if the kernel cannot list UDP sockets
// (CONFIG_INET_UDP_DIAG).
func (m *Meter) Bound(addr netip.Addr, port uint16) (bool, error) {
	return m.has(protoUDP, stateClose, addr, port)
}

func (m *Meter) has(protocol uint8, state uint32, addr netip.Addr, port uint16) (bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return false, errClosed
	}
	found := false
	err := m.diag.dump(protocol, state, port, func(s socket) {
		found = found || s.port == port && s.accepts(addr)
	})
	return found, err
}

// Run audits the counters, or polls, once per period until the context is done, and returns
// nil. Errors are logged, and the next period tries again.
func (m *Meter) Run(ctx context.Context) error {
	tick := time.NewTicker(m.period)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
			if _, err := m.Audit(); err != nil {
				m.log.Warn("sockmeter: audit failed", "error", err)
			}
		}
	}
}

// Close stops counting and detaches the program. It may be called more than
// once. The counters keep their values.
func (m *Meter) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil
	}
	m.closed = true
	err := m.diag.close()
	if m.kernel != nil {
		err = errors.Join(err, m.kernel.close())
	}
	return err
}

// abandon cleans up after a failed start. No counter has been handed out, so their memory
// is released, too.
func (m *Meter) abandon() {
	m.Close()
	if m.kernel != nil {
		m.kernel.unmap()
	}
}

var errClosed = fmt.Errorf("sockmeter: %w", os.ErrClosed)
