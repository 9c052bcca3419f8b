package reports

import (
	"net"
	"net/netip"

	"golang.org/x/sys/unix"
)

// Control returns the control message that sets the source address for a destination, or nil if the kernel is to choose.
func (s Source) Control(to netip.Addr) []byte {
	switch from := s.For(to); {
	case from.Is4():
		return unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: from.As4()})
	case from.Is6():
		return unix.PktInfo6(&unix.Inet6Pktinfo{Addr: from.As16()})
	}
	return nil
}

// Wrap returns a socket whose datagrams leave from the addresses that s chooses.
func (s Source) Wrap(conn *net.UDPConn) PacketConn { return sourcedConn{conn, s} }

type sourcedConn struct {
	*net.UDPConn
	source Source
}

func (c sourcedConn) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	n, _, err := c.WriteMsgUDPAddrPort(b, c.source.Control(to.Addr()), to)
	return n, err
}
