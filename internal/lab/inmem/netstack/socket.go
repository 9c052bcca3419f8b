package netstack

import (
	"cmp"
	"context"
	"net"
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/waiter"
)

// Listen listens for TCP connections to the port on the wildcard address of both families.
// Port 0 picks a free port.
func (h *Host) Listen(port uint16) (net.Listener, error) {
	var wq waiter.Queue
	ep, err := h.stack.NewEndpoint(tcp.ProtocolNumber, header.IPv6ProtocolNumber, &wq)
	if err != nil {
		return nil, h.cfg.errorf("TCP port %d: %s", port, err)
	}
	ep.SocketOptions().SetReuseAddress(true) // although old connections may still be closing, as Go does elsewhere
	if err = ep.Bind(tcpip.FullAddress{Port: port}); err == nil {
		err = ep.Listen(backlog)
	}
	if err != nil {
		ep.Close()
		return nil, h.cfg.errorf("TCP port %d: %s", port, err)
	}
	return listener{gonet.NewTCPListener(h.stack, &wq, ep)}, nil
}

type listener struct{ *gonet.TCPListener }

// Accept returns a [*Conn]. It skips the connections that were reset while they waited, as package net does on BSD.
func (l listener) Accept() (net.Conn, error) {
	for {
		c, err := l.TCPListener.Accept()
		if err != nil {
			return nil, err
		}
		if remote := c.RemoteAddr(); remote != nil {
			return &Conn{TCPConn: c.(*gonet.TCPConn), remote: remote}, nil
		}
		_ = c.Close()
	}
}

// A Conn is a TCP connection. Like those of package net, it knows its other end even after it has ended. gVisor's own
// return nil then, which servers do not expect.
type Conn struct {
	*gonet.TCPConn
	remote net.Addr
}

// RemoteAddr returns a *net.TCPAddr, and never nil.
func (c *Conn) RemoteAddr() net.Addr { return c.remote }

// backlog limits the connections that wait to be accepted.
const backlog = 128

// ListenPacket returns a UDP socket that is bound to the address and port. With the
// unspecified address of a family, it gets datagrams to any of the host's addresses.
func (h *Host) ListenPacket(local netip.AddrPort) (*PacketConn, error) {
	at := fullAddress(local)
	if local.Addr().IsUnspecified() {
		at.Addr = netip.Addr{}
	}
	c, err := gonet.DialUDP(h.stack, &at, nil, protocolOf(local.Addr()))
	if err != nil {
		return nil, h.cfg.errorf("UDP %v: %w", local, err)
	}
	return &PacketConn{c}, nil
}

// A PacketConn is a UDP socket. It has the methods of *net.UDPConn that carom needs for load reports and the tunnel.
type PacketConn struct{ net.PacketConn }

// ReadFromUDPAddrPort is ReadFrom with another form of address.
func (c *PacketConn) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	n, from, err := c.ReadFrom(b)
	if err != nil {
		return n, netip.AddrPort{}, err
	}
	return n, from.(*net.UDPAddr).AddrPort(), nil
}

// WriteToUDPAddrPort is WriteTo with another form of address.
func (c *PacketConn) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	return c.WriteTo(b, net.UDPAddrFromAddrPort(to))
}

// Dial opens a TCP connection to remote from local. The zero local stands for the host's
// first address of the family and any port; a local port of 0 stands for any port. Dial
// blocks until the connection is established or refused, or the context is done.
func (h *Host) Dial(ctx context.Context, local, remote netip.AddrPort) (net.Conn, error) {
	return h.DialWithHopLimit(ctx, local, remote, ipv4.DefaultTTL)
}

// DialWithHopLimit is [Host.Dial] for a connection whose packets have a hop limit of their own.
func (h *Host) DialWithHopLimit(ctx context.Context, local, remote netip.AddrPort, limit int) (net.Conn, error) {
	var wq waiter.Queue
	ep, err := h.stack.NewEndpoint(tcp.ProtocolNumber, protocolOf(remote.Addr().Unmap()), &wq)
	if err != nil {
		return nil, h.cfg.errorf("dial %v: %s", remote, err)
	}
	entry, isWritable := waiter.NewChannelEntry(waiter.WritableEvents)
	wq.EventRegister(&entry)
	defer wq.EventUnregister(&entry)
	err = cmp.Or(ep.SetSockOptInt(tcpip.IPv4TTLOption, limit), ep.SetSockOptInt(tcpip.IPv6HopLimitOption, limit))
	if err == nil && local.Addr().IsValid() {
		err = ep.Bind(fullAddress(local))
	}
	if err == nil {
		err = ep.Connect(fullAddress(remote))
	}
	if _, isUnderWay := err.(*tcpip.ErrConnectStarted); isUnderWay {
		select {
		case <-isWritable:
			err = ep.LastError()
		case <-h.closing: // A stack that closes ends only the connections that it already has.
			err = &tcpip.ErrAborted{}
		case <-ctx.Done():
			ep.Close()
			return nil, h.cfg.errorf("dial %v: %w", remote, ctx.Err())
		}
	}
	if err != nil {
		ep.Close()
		return nil, h.cfg.errorf("dial %v: %s", remote, err)
	}
	return &Conn{TCPConn: gonet.NewTCPConn(&wq, ep), remote: net.TCPAddrFromAddrPort(remote)}, nil
}

// AddAddr gives the host another address to dial from. Its packets must reach the wire by other means. The host cannot
// dial that address itself.
func (h *Host) AddAddr(a netip.Addr) error {
	if err := addAddress(h.stack, netip.PrefixFrom(a, a.BitLen())); err != nil {
		return h.cfg.errorf("address %v: %w", a, err)
	}
	return nil
}

// DialContext is [Host.Dial] with the signature that [net/http.Transport] needs. The
// network is tcp, tcp4, tcp6 or udp; the address is an IP address and a port.
func (h *Host) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return h.DialFrom(ctx, netip.Addr{}, network, address)
}

// DialFrom is [Host.DialContext] from one of the host's addresses. The zero Addr leaves the choice to the host.
func (h *Host) DialFrom(ctx context.Context, from netip.Addr, network, address string) (net.Conn, error) {
	local := netip.AddrPortFrom(from, 0)
	remote, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, h.cfg.errorf("dial: %w", err)
	}
	switch network {
	case "tcp", "tcp4", "tcp6":
		return h.Dial(ctx, local, remote)
	case "udp":
		var bind *tcpip.FullAddress
		if from.IsValid() {
			bind = new(fullAddress(local))
		}
		c, err := gonet.DialUDP(h.stack, bind, new(fullAddress(remote)), protocolOf(remote.Addr().Unmap()))
		if err != nil {
			return nil, h.cfg.errorf("dial %v: %w", remote, err)
		}
		return c, nil
	}
	return nil, h.cfg.errorf("dial %s: %w", address, net.UnknownNetworkError(network))
}

func fullAddress(a netip.AddrPort) tcpip.FullAddress {
	return tcpip.FullAddress{Addr: bare(a).Addr(), Port: a.Port()}
}

// bare returns an address as the stack needs it: not mapped, and without a zone.
func bare(a netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(a.Addr().Unmap().WithZone(""), a.Port())
}
