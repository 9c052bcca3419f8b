package netstack

import (
	"errors"
	"fmt"
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/icmp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/udp"
)

// Sizes of TCP's buffers in bytes. The default fills a link in memory, where a round trip
// takes far less than a millisecond. The maximum is moderate, since a test has hundreds of
// connections.
const (
	minBuffer     = 4 << 10
	defaultBuffer = 256 << 10
	maxBuffer     = 1 << 20
)

// newStack makes a stack with the host's own addresses.
func newStack(c Config, wire *nic) (*stack.Stack, error) {
	s := stack.New(stack.Options{
		NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol, ipv6.NewProtocol},
		TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocol, udp.NewProtocol, icmp.NewProtocol4, icmp.NewProtocol6},
		// With HandleLocal, replies to the host itself could not be captured.
		HandleLocal: false,
	})
	if err := setUp(s, c, wire); err != nil {
		s.Close()
		s.Wait()
		return nil, err
	}
	return s, nil
}

func setUp(s *stack.Stack, c Config, wire *nic) error {
	if err := setTCP(s); err != nil {
		return err
	}
	if err := s.CreateNIC(wireNIC, wire); err != nil {
		return c.errorf("interface: %s", err)
	}
	for _, a := range c.Addrs {
		if err := addAddress(s, a); err != nil {
			return c.errorf("Config.Addrs: %v: %w", a, err)
		}
	}
	s.SetRouteTable([]tcpip.Route{
		{Destination: header.IPv4EmptySubnet, NIC: wireNIC},
		{Destination: header.IPv6EmptySubnet, NIC: wireNIC},
	})
	return nil
}

// setTCP configures TCP like Linux where the tests would notice a difference.
func setTCP(s *stack.Stack) error {
	sack := tcpip.TCPSACKEnabled(true)
	moderate := tcpip.TCPModerateReceiveBufferOption(true)
	wait := tcpip.TCPTimeWaitTimeoutOption(timeWait)
	reuse := tcpip.TCPTimeWaitReuseGlobal
	recovery := tcpip.TCPRecovery(0)
	for _, o := range []tcpip.SettableTransportProtocolOption{
		&sack, &moderate, &wait, &reuse, &recovery,
		&tcpip.TCPSendBufferSizeRangeOption{Min: minBuffer, Default: defaultBuffer, Max: maxBuffer},
		&tcpip.TCPReceiveBufferSizeRangeOption{Min: minBuffer, Default: defaultBuffer, Max: maxBuffer},
	} {
		if err := s.SetTransportProtocolOption(tcp.ProtocolNumber, o); err != nil {
			return fmt.Errorf("netstack: TCP option %T: %s", o, err)
		}
	}
	return nil
}

// addAddress gives the stack an address.
func addAddress(s *stack.Stack, p netip.Prefix) error {
	a := tcpip.ProtocolAddress{Protocol: protocolOf(p.Addr()), AddressWithPrefix: p}
	if err := s.AddProtocolAddress(wireNIC, a, stack.AddressProperties{}); err != nil {
		return errors.New(err.String())
	}
	return nil
}

func protocolOf(a netip.Addr) tcpip.NetworkProtocolNumber {
	if a.Is4() {
		return header.IPv4ProtocolNumber
	}
	return header.IPv6ProtocolNumber
}
