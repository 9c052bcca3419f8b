package reports

import (
	"fmt"
	"net"
	"net/netip"
)

// receiveBuffer is the requested size of the socket buffer, in bytes. It holds reports of
// about a thousand hosts that come at once. The system may grant less.
const receiveBuffer = 1 << 20

// Listen opens a socket for reports by broadcast or from peers. Give the unspecified
// address to receive both: on Linux, a socket bound to one address receives no broadcasts.
func Listen(local netip.AddrPort) (*net.UDPConn, error) {
	conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(local))
	if err != nil {
		return nil, fmt.Errorf("loadinfo: listen for reports on %v: %w", local, err)
	}
	_ = conn.SetReadBuffer(receiveBuffer) // a smaller buffer will do
	return conn, nil
}
