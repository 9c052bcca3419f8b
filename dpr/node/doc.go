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
//   - A setting goes from Reconfigure to apply (reconfigure.go), which calls each part in turn. Services
//     reach the datapath through setServices (desired.go), peers through setPeers (paths.go).
//   - A report goes from its transport to loadinfo.Board.Receive. That wakes follow (node.go), and choose
//     gives a snapshot of the board to each service's policy.
