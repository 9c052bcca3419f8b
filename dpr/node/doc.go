// Package node runs one host of a cluster. It connects the packet router of package dpr to the host's
// network, to its peers and to their load reports.
//
// # Which function to call
//
//   - [Listen], if your program is the server and has one TCP port. It replaces net.Listen. Start here.
//   - [Join], if your program is the server and has several listeners, UDP, or an inherited socket.
//   - [Open], if the servers are other programs on this Linux host. The carom command does this.
//   - [New], if you supply the devices and sockets yourself: in tests, or on other systems than Linux.
//
// Listen and Join return listeners that work in any case. Their [Member] starts and stops a [Node] in the
// background, and the program serves without one where none can run. Open and New return the Node itself, or
// an error; you then call [Node.Run].
//
// # Terms
//
// A frontend is an address at which clients dial a service. The host that has it is a connection's entry host.
// It chooses the serving host, and if that is a peer, it redirects the connection there. A router is a running
// Node.
//
// A host whose reports have stopped is [reports.Down], although perhaps only its router is gone. If it does not
// respond to pings either, it is unreachable, and a peer, its standby, takes over its frontends. After 54 report
// periods without a sign of life it is dead, and its connections are reset.
//
// # Starting and stopping
//
// After each start, a node listens to its peers for two report periods. During that time it serves all its own
// clients, and its peers redirect nothing to it. When it stops, it undoes all changes to the host, except for
// what open connections still need; see Config.Pin.
//
// [Check], [SuppressResets] and [Remove] are for programs that manage a host while no node runs on it: before
// a start, during a boot, and when it leaves the cluster for good.
package node

// Where to start reading:
//
//   - One loop (loop.go) feeds reports and events to the state machine of package cluster, which decides about
//     peers and takeovers. wiring.go makes engine, datapath and tunnel match its output, and requests.go
//     does the I/O that it requests.
//   - A setting goes from Reconfigure to applySetup (reconfigure.go), which calls wire and the other parts in turn.
//   - A report goes from its transport to reports.Table.Receive. That wakes the loop, and updatePickers
//     (pickers.go) gives a snapshot of the load table to each service's policy.
