// Package hostnet is the kernel's side of a router. Its BPF programs bring new flows to the
// engine through a TUN interface, carry the flows that the engine hands over, and let this
// host's servers answer for its peers.
//
// On the host that a client dialled, a program looks at each packet that arrives on a
// network interface. If there is a local socket, the packet stays with the kernel. If the
// engine has handed the flow over, see [Net.Offload], the packet goes to the peer that
// serves it. Neither enters user space. While the engine does not beat, see [Net.Beat], the
// kernel serves new flows itself.
//
// On the serving host, packets for a peer's address, see [Net.SetPeers], get a shadow
// address instead, which is on the loopback interface. The server's answers leave with the
// peer's address as their source. The server, too, sees the peer's address as its own.
//
// Everything is set up through netlink and bpf(2), without running other programs. A [Net]
// adds shadow addresses and, on hosts that route by source, a routing rule for them. It
// leaves the host's other addresses, routes, firewall and settings alone. [Net.Close]
// removes everything, unless Config.Pin keeps it for a successor.
//
// The package works on Linux only, 5.10 or later. It needs CAP_NET_ADMIN, CAP_BPF and CAP_PERFMON.
package hostnet
