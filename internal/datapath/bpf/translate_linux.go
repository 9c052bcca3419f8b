package bpf

import (
	"errors"
	"math/rand/v2"
	"net/netip"
	"sync"

	"github.com/cilium/ebpf"
)

// The sessions are this host's ports that stand for translated flows. They are stored only
// in the map, which outlives the process together with the flows.
type sessions struct {
	entries     *ebpf.Map
	first, last uint16
	seconds     func() uint32

	mu      sync.Mutex
	resting []resting // ordered by time
}

// A resting port belonged to a flow that is over.
type resting struct {
	key   datapathSessionKey
	until uint32
}

const (
	// portRest is how long a TCP port is not reused. The server may keep the connection in
	// TIME_WAIT, for 60 s on Linux, and would answer a new one on the same port as part of
	// the old one (RFC 5961, section 4). A UDP flow has already been silent for long enough
	// when it is forgotten.
	portRest = 60
	// portTries is how many ports a flow tries: with 9 of 10 in use, one flow in a thousand
	// finds none.
	portTries = 64
)

var errNoPort = errors.New("bpf: all ports to the server are in use, or were until a minute ago")

// take gives a flow a port towards a server, in an order that cannot be guessed (RFC 6056,
// section 3.3.1).
func (s *sessions) take(server netip.AddrPort, flow *datapathFlowKey) (port uint32, err error) {
	s.expire()
	key := datapathSessionKey{Server: wordsOf(server.Addr()), Port: netOrder(server.Port()), Protocol: uint32(flow.Protocol)}
	for range portTries {
		key.Own = netOrder(s.first + uint16(rand.IntN(int(s.last-s.first)+1)))
		if err = s.entries.Update(&key, flow, ebpf.UpdateNoExist); !errors.Is(err, ebpf.ErrKeyExist) {
			return uint32(key.Own), err
		}
	}
	return 0, errNoPort
}

// release gives a flow's port back.
func (s *sessions) release(server netip.AddrPort, protocol uint8, port uint32) {
	s.rest(datapathSessionKey{Server: wordsOf(server.Addr()), Port: netOrder(server.Port()), Own: uint16(port), Protocol: uint32(protocol)})
}

func (s *sessions) rest(key datapathSessionKey) {
	until := s.seconds()
	if key.Protocol == protocolTCP {
		until += portRest
	}
	s.mu.Lock()
	s.resting = append(s.resting, resting{key, until})
	s.mu.Unlock()
	s.expire()
}

// expire frees ports that have rested. UDP ports may wait behind TCP ports.
func (s *sessions) expire() {
	now := s.seconds()
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.resting) > 0 && int32(now-s.resting[0].until) >= 0 {
		_ = s.entries.Delete(&s.resting[0].key) // fails only if the entry is gone already
		s.resting = s.resting[1:]
	}
}
