// Package rrdns answers DNS queries for a cluster's name with the addresses of its
// live hosts.
//
// Round-robin DNS brings clients to a cluster in which every host is both server and
// router. A [Server] is an authoritative name server for one name. It knows the live hosts
// from a loadinfo.Table, and needs no configuration but the name. Delegate the name to some
// hosts that run one:
//
//	www.example.org.    NS  ns1.example.org.
//	www.example.org.    NS  ns2.example.org.
//	ns1.example.org.    A   10.0.0.1
//	ns2.example.org.    A   10.0.0.2
//
//	s, err := rrdns.New(rrdns.Config{Table: board, Name: "www.example.org"})
//	conn, listener, err := rrdns.Listen(netip.MustParseAddrPort("10.0.0.1:53"))
//	err = s.Run(ctx, conn, listener)
//
// Each answer has the addresses at which a random selection of hosts is dialled, in random
// order. A strict rotation would spread no better over many resolvers, and falls into step
// with clients that ask in a pattern, such as twice for each connection. Hosts that drain,
// are down or have a weight of 0 are left out. If no host is up, stale hosts are included,
// since a network that loses reports may still carry connections. If there are none either,
// the query fails, so that a resolver asks another server and caches nothing.
//
// So nobody dials a host that is gone once the board has noticed, the time to live has
// passed, and another tenth of a second.
//
// The server refuses queries outside of its name. It answers over UDP and TCP, in IPv4 and
// IPv6, with and without EDNS (RFC 6891), and gives short answers to ANY (RFC 8482). It
// limits what it sends to each network over UDP, so it is of no use for attacks on others.
package rrdns
