package native

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/flow"
)

// Dial implements platform.Machine.
func (Machine) Dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	return (&net.Dialer{Control: setDialerHopLimit}).DialContext(ctx, "tcp", to.String()) // DialTCP would skip httptrace.
}

func setDialerHopLimit(network, _ string, c syscall.RawConn) (err error) {
	controlErr := c.Control(func(fd uintptr) {
		if network == "tcp6" {
			err = unix.SetsockoptInt(int(fd), unix.IPPROTO_IPV6, unix.IPV6_UNICAST_HOPS, flow.DialerHopLimit)
		} else {
			err = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_TTL, flow.DialerHopLimit)
		}
	})
	return cmp.Or(controlErr, os.NewSyscallError("setsockopt", err))
}
