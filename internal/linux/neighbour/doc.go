// Package neighbour lets a Linux host answer on an Ethernet link for addresses that it does
// not have: those of a dead host. It uses ARP (RFC 826, RFC 5227) and IPv6 neighbour
// discovery (RFC 4861). The owner of an address always wins: its duplicate address
// detection gets no answer, and this host yields at its first message. On other
// systems the package is empty.
package neighbour
