// Package lab and those below it are the rigs that test, simulate and measure carom, and are no part of a router.
//
// This package builds networks from Linux network namespaces, for tests and examples: hosts
// with real kernel stacks, connected by Ethernet segments, on one machine and without
// touching its own network.
//
// A [Lab] has one namespace with only bridges, one per segment, and one namespace per
// [Host]. All of it is created through netlink, without running other programs. A host's
// namespace has a name in /run/netns, so `ip netns exec NAME` and `nsenter --net=PATH` can
// enter it while the lab exists.
//
// Interfaces keep their default offloads. So GSO packets cross a segment whole and
// checksums stay partial, as between virtual machines. [Lab.MoveToSites] turns hosts into rented machines, with
// subnets, source filters and delay between them.
//
// Package launch, below this one, starts whole clusters of routers in a lab, and package inmem
// does so without namespaces.
//
// The package works on Linux only, with CAP_SYS_ADMIN and CAP_NET_ADMIN; see
// [Require].
package lab
