// Package rrdns implements round-robin DNS: it answers DNS queries for a cluster's name with the addresses of its live
// hosts. It is experimental: its API may change in any release.
//
// Round-robin DNS brings clients to a cluster in which every host is both server and router. A [Server] is an
// authoritative name server for one name. It knows the live hosts from a [loadinfo.Table], and needs no
// configuration but the name. Delegate the name to some hosts that run one:
//
//	www.example.org.    NS  ns1.example.org.
//	www.example.org.    NS  ns2.example.org.
//	ns1.example.org.    A   10.0.0.1
//	ns2.example.org.    A   10.0.0.2
//
// On each of them:
//
//	s, err := rrdns.New(rrdns.Config{Table: n.Table(), Name: "www.example.org"})
//	conn, listener, err := rrdns.Listen(netip.MustParseAddrPort("10.0.0.1:53"))
//	err = s.Run(ctx, conn, listener)
//
// Each answer has the frontends of a random selection of hosts, in random order. A strict rotation would
// spread no better over many resolvers, and falls into step with clients that query in a pattern, such as
// twice for each connection. Hosts that drain, are down or have a weight of 0 are left out. If no host is up,
// stale hosts are listed, since a network that loses reports may still deliver connections; then joining
// ones. If there are none either, the response is SERVFAIL, so that a resolver tries another server and
// caches nothing.
//
// Once the table has noticed that a host is gone, clients stop dialling it within the TTL plus a tenth of a
// second.
//
// The server refuses queries outside of its name. It supports UDP and TCP, IPv4 and IPv6, and EDNS (RFC
// 6891), and gives minimal answers to ANY (RFC 8482). It limits the rate of UDP responses to each network, so
// it is of no use for amplification attacks.
package rrdns
