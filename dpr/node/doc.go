// Package node connects the parts of one cluster host: the engine and its router, the host's network,
// the uplink to the peers, and the load reports.
//
// A server calls [Listen] instead of net.Listen, and needs nothing else. One with several listeners, or
// with a socket of its own, calls [Join]. Both give it a [Member], which runs a [Node] for it.
//
// [Open] creates a node on a Linux host whose servers are separate programs. [New] builds one from parts
// that the caller supplies, for tests and other systems. [Node.Run] does the work until its context is
// done. It then undoes all changes to the host, except for what Config.Pin keeps for the next node.
//
// After each start, a node first listens to its peers for two report periods. During that time it serves
// all its own clients, and its peers hand it nothing.
package node

// Where to start reading:
//
//   - One loop (loop.go) gives reports and events to the machine of package cluster, which decides about peers
//     and takeovers. wire (wiring.go) makes engine, datapath and tunnel match its output, and requests.go does
//     the I/O that it asks for.
//   - A setting goes from Reconfigure to apply (reconfigure.go), which calls wire and the other parts in turn.
//   - A report goes from its transport to loadinfo.Table.Receive. That wakes the loop, and choose (node.go)
//     gives a snapshot of the board to each service's policy.
