package mmsg

import (
	"net"
	"net/netip"
	"syscall"
)

// A Conn is a UDP socket that wakes only one thread for a datagram; see call. If datagrams come singly, that halves
// their cost. One goroutine may read from it at a time.
type Conn struct {
	*net.UDPConn
	raw   syscall.RawConn
	batch *Batch
}

// NewConn wraps a socket, which must not be nil.
func NewConn(c *net.UDPConn) *Conn {
	raw, _ := c.SyscallConn() // it fails only for nil
	return &Conn{UDPConn: c, raw: raw, batch: NewBatch(1)}
}

// ReadFromUDPAddrPort is like that of net.UDPConn, but leaves out the sender's zone.
func (c *Conn) ReadFromUDPAddrPort(b []byte) (n int, from netip.AddrPort, err error) {
	c.batch.Reset()
	m := c.batch.Add(b, nil)
	if _, err := c.batch.Receive(c.raw); err != nil {
		return 0, from, err
	}
	return m.Len(), netip.AddrPortFrom(m.Addr(), m.Port()), nil
}
