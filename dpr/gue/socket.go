package gue

import (
	"cmp"
	"iter"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
)

// A bundle is one datagram, or several of one length that the system handles as one (UDP GSO and GRO).
type bundle struct {
	b    []byte
	size int // of each datagram but the last, in bytes; 0 if there is one
	addr netip.AddrPort
	tos  uint8 // DSCP and ECN of the outer header
}

// datagrams iterates over the datagrams.
func (m *bundle) datagrams() iter.Seq[[]byte] {
	return slices.Chunk(m.b, cmp.Or(m.size, len(m.b)))
}

// countDatagrams returns the number of datagrams in a bundle that is not empty.
func (m *bundle) countDatagrams() int {
	if m.size == 0 {
		return 1
	}
	return (len(m.b) + m.size - 1) / m.size
}

// A socket is a Conn that takes batches. One goroutine receives while another one sends.
type socket interface {
	// receive waits for bundles. They are valid until the next call. isDrained says that it has found no more.
	receive() (_ []bundle, isDrained bool, _ error)
	// send sends bundles from the front, and returns how many. If it is none, the first one failed.
	send([]bundle) int
	// allowFragments says whether the system may fragment the next bundles. If not, it sends all that fit the
	// interface, whatever it knows about the path.
	allowFragments(bool)
}

// A plainSocket makes a socket of any Conn.
type plainSocket struct {
	conn Conn
	buf  []byte
	in   [1]bundle
}

func newPlainSocket(conn Conn) *plainSocket {
	return &plainSocket{conn: conn, buf: make([]byte, dpr.MaxPacket)}
}

func (s *plainSocket) allowFragments(bool) {}

func (s *plainSocket) receive() (_ []bundle, isDrained bool, _ error) {
	n, from, err := s.conn.ReadFromUDPAddrPort(s.buf)
	if err != nil {
		return nil, false, err
	}
	s.in[0] = bundle{b: s.buf[:n], addr: from}
	return s.in[:], false, nil
}

func (s *plainSocket) send(msgs []bundle) int {
	m := &msgs[0]
	for b := range m.datagrams() {
		if _, err := s.conn.WriteToUDPAddrPort(b, m.addr); err != nil {
			return 0
		}
	}
	return 1
}
