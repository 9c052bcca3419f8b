// Package bpf is the datapath in the kernel: tc programs in eBPF that pass the first packets of new flows to the
// engine, forward the flows for which the engine has chosen a host, and translate those that peers redirect to this
// host. The programs are in src, and src/datapath.c describes the path of a packet. The Go code loads and attaches
// them, keeps their maps equal to the node's state, and pins them for the next router.
//
// On the entry host, usually only a flow's first packet enters user space, through a TUN interface. Without the
// router's heartbeat the datapath fails open: this host serves new flows itself.
//
// On the serving host, the destination of a packet for a peer's frontend is replaced by its counterpart: this host's
// address for the same service. The packet reaches the stack on the interface by which that address's own clients
// arrive, so firewalls and servers see an ordinary connection. Replies leave with the frontend as their source. A NAT
// table tracks and counts all flows that the host serves.
//
// Times in the maps are ticks of 2^30 ns, about a second. The names in the maps are stored, so some keep an older word:
// "stalled" stands for a blocked ACK, and a "lookup" may be a one-shot UDP flow.
//
// Like the datapath in user space, the programs forward large segments (GSO) whole, since splitting them costs many
// times as much. No packet socket listens all the time, since that would cost a host's own packets more than the programs do.
//
// A [Datapath] uses only netlink and bpf(2). It does not change the host's addresses, routes, routing rules or sysctls,
// and in nftables it only adds tables of its own. It needs Linux 6.1 or later with the BPF JIT, and CAP_NET_ADMIN,
// CAP_BPF and CAP_PERFMON.
//
// Limit: before Linux 6.3, the tunnel cannot carry clients of another IP version than the hosts use. A peer gets such
// clients only in the mode L2, if it has a frontend of their version on the Ethernet of its node address.
//
// Limit: if a server sends datagrams in batches (GSO), as QUIC servers do, and the interface's checksum offload is off,
// the replies to redirected clients have wrong checksums. "ethtool -K eth0 tx on" or the datapath in user space cures
// that.
//
// Limit: a packet with too many IPv6 extension headers, and some fragments that split a header, are dropped whatever
// their port is. A source route is noticed only in the packets of unknown flows.
package bpf
