package bpf

import (
	"errors"
	"math/rand/v2"
	"net/netip"
	"sync"

	"github.com/cilium/ebpf"
)

// backendPorts allocates the source ports of flows to NAT backends. They are stored only in the map, which
// outlives the process together with the flows.
type backendPorts struct {
	entries     *ebpf.Map
	first, last uint16
	ticks       func() uint32

	mu          sync.Mutex
	quarantined []quarantinedPort // ordered by time
}

// A quarantinedPort belonged to a flow that is over, and is not free yet.
type quarantinedPort struct {
	key   datapathBackendPortKey
	until uint32
}

const (
	// quarantineTicks is how long a TCP port is not reused. The backend may keep the connection in TIME_WAIT, for
	// 60 s on Linux, and would take a new one on the same port for part of the old one (RFC 5961, section 4). A
	// UDP flow has already been idle for long enough when it is deleted.
	quarantineTicks = 60
	// portTries is how many ports a flow tries: with 9 of 10 in use, one flow in a thousand
	// finds none.
	portTries = 64
)

var errNoPort = errors.New("bpf: all ports to the backend are in use, or were until a minute ago")

// portKey returns the key of a port, which is in network byte order.
func portKey(backend netip.AddrPort, protocol uint8, port uint16) datapathBackendPortKey {
	return datapathBackendPortKey{
		Backend: encodeAddr(backend.Addr()), BackendPort: htons(backend.Port()), NatPort: port, Protocol: uint32(protocol),
	}
}

// allocate gives a flow a port towards a backend, in an order that cannot be guessed (RFC 6056,
// section 3.3.1).
func (s *backendPorts) allocate(backend netip.AddrPort, flow *datapathFlowKey) (port uint32, err error) {
	s.freeExpired()
	key := portKey(backend, flow.Protocol, 0)
	for range portTries {
		key.NatPort = htons(s.first + uint16(rand.IntN(int(s.last-s.first)+1)))
		if err = s.entries.Update(&key, flow, ebpf.UpdateNoExist); !errors.Is(err, ebpf.ErrKeyExist) {
			return uint32(key.NatPort), err
		}
	}
	return 0, errNoPort
}

// release gives a flow's port back.
func (s *backendPorts) release(backend netip.AddrPort, protocol uint8, port uint32) {
	s.quarantine(portKey(backend, protocol, uint16(port)))
}

func (s *backendPorts) quarantine(key datapathBackendPortKey) {
	until := s.ticks()
	if key.Protocol == protocolTCP {
		until += quarantineTicks
	}
	s.mu.Lock()
	s.quarantined = append(s.quarantined, quarantinedPort{key, until})
	s.mu.Unlock()
	s.freeExpired()
}

// freeExpired frees the ports whose quarantine is over. UDP ports may wait behind TCP ports.
func (s *backendPorts) freeExpired() {
	now := s.ticks()
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.quarantined) > 0 && int32(now-s.quarantined[0].until) >= 0 {
		_ = s.entries.Delete(&s.quarantined[0].key) // fails only if the entry is gone already
		s.quarantined = s.quarantined[1:]
	}
}
