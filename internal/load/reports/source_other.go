//go:build !linux

package reports

import "net"

// Wrap returns the socket as it is, so the system chooses the source address.
func (Source) Wrap(conn *net.UDPConn) PacketConn { return conn }
