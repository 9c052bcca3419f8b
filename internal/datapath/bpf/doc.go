// Package bpf is the datapath in the kernel, an eBPF fast path: tc programs that capture the first packets of new flows
// for the engine, forward the flows that it has installed, and translate those that peers redirect to this host. The
// programs are in src, and src/datapath.c describes the path of a packet. The Go code loads and attaches them, keeps their
// maps equal to the node's state, and pins them for the next router.
//
// On the entry host, usually only a flow's first packet enters user space, through a TUN interface. Without
// the router's heartbeat the datapath fails open: the kernel serves new flows itself.
//
// On the serving host, a packet for a peer's frontend gets this host's counterpart of that address. It reaches
// the stack on the interface by which the counterpart's clients arrive, so firewalls and servers see an ordinary
// connection. Replies leave with the frontend as their source. A NAT table tracks and counts all flows that the
// host serves.
//
// A [Datapath] uses only netlink and bpf(2). It leaves the host's addresses, routes, rules, firewall and
// sysctls alone. It needs Linux 6.1 or later with the BPF JIT, and CAP_NET_ADMIN, CAP_BPF and CAP_PERFMON.
package bpf
