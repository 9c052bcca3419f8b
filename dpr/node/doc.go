// Package node connects the parts of one cluster host: the engine and its router, the host's network,
// the uplink to the peers, and the load reports.
//
// A server calls [Listen] instead of net.Listen, and needs nothing else. [Open] creates a node on a
// Linux host whose servers are separate programs. [New] builds one from parts that the caller supplies,
// for tests and other systems. [Node.Run] does the work until its context is done. It then undoes all
// changes to the host, except for what Config.Pin keeps for the next node.
//
// After each start, a node first listens to its peers for two report periods. During that time it serves
// all its own clients, and its peers hand it nothing.
package node
