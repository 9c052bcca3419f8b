// Package bpf is the datapath in the kernel. Its BPF programs bring new flows to the
// engine through a TUN interface, carry the flows that the engine hands over, and let this
// host's servers answer for its peers.
//
// On the host that a client dialled, a program looks at each packet that arrives on a
// network interface. If there is a local socket, the packet stays with the kernel. If the
// engine has handed the flow over, see [Datapath.Offload], the packet goes to the peer that
// serves it. Neither enters user space. While the engine does not beat, see [Datapath.Heartbeat], the
// kernel serves new flows itself.
//
// On the serving host, a packet for a peer's address, see [Datapath.Apply], gets this host's
// counterpart of that address. It reaches the stack on the interface by which the counterpart's
// clients arrive, so firewalls and servers see a connection that was dialled here. The replies
// leave with the peer's address as their source. A NAT table records all flows that the host
// serves, and counts them. If two would have the same ends, the later one gets another client port.
//
// Everything is set up through netlink and bpf(2), without running other programs. A [Datapath]
// leaves the host's addresses, routes, rules, firewall and settings alone. [Datapath.Close] removes
// everything, unless connections need it and Config.Pin keeps it for them.
//
// The package works on Linux only, 5.10 or later. It needs CAP_NET_ADMIN, CAP_BPF and CAP_PERFMON.
package bpf
