// Package neighbour does proxy ARP (RFC 826, RFC 5227) and proxy neighbour discovery (RFC 4861) on an Ethernet link,
// for the addresses of a host that was taken over. The owner of an address always wins: its duplicate address
// detection gets no reply, and this host yields at its first message. On other systems than Linux the package is
// empty.
package neighbour
