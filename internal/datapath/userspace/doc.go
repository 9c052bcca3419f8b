// Package userspace is the datapath without BPF. The engine reads packets from a TUN interface, decides about them, and
// sends them on by raw sockets. Package steer writes the nftables rules that bring the engine the packets that it
// needs, and that forward the middle of a long TCP connection without it (the fast path).
//
// For those rules, nftables has a set of the flows that the engine redirects or translates. That set also saves the
// flows across a restart: the next router reads from it which host serves each flow, and how the flow is translated.
// The checkpoint, which describes the peers, is stored in the same tables. So the next router can adopt all flows at
// once, before it has heard from any peer.
//
// The type Flows works on any system, and the rest of the package only on Linux.
//
// Limit: this datapath has these rare faults, beside the common ones in docs/FAULTS.md.
//
//   - The peers of a host whose router stays away reset its connections on the fast path, too. They do not know which
//     these are, and the clients of the others would hang. A program's own policy that hangs for as long has the same
//     effect. So let the router be restarted automatically.
//   - If a closing program waits 0.3 s or more for requests, the second for which new clients wait begins anew. Some
//     then lose two SYNs, and are delayed by 2 to 3 s. BPF prevents that, and so does the command in place of embedding.
//   - If a program is killed, and so cannot call Close, more requests fail than without carom.
//   - A router that keeps restarting can stall a connection for minutes, since TCP doubles its wait after each loss.
//   - A local connection that only the client has closed counts as open, and holds a drain, until the server closes it.
//   - A netdev egress chain that drops foreign source addresses also drops the delivered packets, unless it begins with
//     "meta mark 0xca800015 accept". It acts as a source filter, too.
//   - If the TUN is deleted, the redirected connections break.
//   - nft 1.0.6 cannot load the tables from a ruleset that was saved as JSON.
package userspace
