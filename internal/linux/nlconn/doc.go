// Package nlconn is the netlink client for the paths on which no library serves. Use the libraries elsewhere.
//
// A router in user space looks up routes, sockets and tracked connections for new clients. The libraries allocate for
// each message and wake Go's scheduler. Here a lookup takes two calls of package rawsyscall, and reuses its buffers.
//
// The libraries also know neither classic programs in tc filters nor dry runs of nftables transactions. And they request
// an echo of each rule of a transaction, which overflows the buffer that a socket may have in a user namespace.
//
// A [Conn] is for those lookups. A [Client] makes all other requests that are encoded by hand, and a [Listener] waits for events.
//
// The package is empty on systems other than Linux.
package nlconn
