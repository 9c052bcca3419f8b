// Package gossip carries the reports of package loadinfo from host to host, for clusters
// that span several broadcast domains.
//
// A [Gossip] replaces a loadinfo.Broadcaster; both are transports of a loadinfo.Table. It
// uses hashicorp/memberlist to find the cluster's members: the SWIM protocol (Das, Gupta,
// Motivala, DSN 2002) with Lifeguard's extensions (Dadgar, Phillips, Currey, 2017). Reports
// travel in its datagrams. With package node it takes one line: see [Via]. Without:
//
//	conn, listener, err := gossip.Listen(netip.MustParseAddrPort("10.0.0.1:6083"))
//	g, err := gossip.New(gossip.Config{
//		Table: board, Conn: conn, Listener: listener, Keys: keys,
//		Seeds: []string{"10.0.0.2:6083", "www.example.org:6083"},
//	})
//	err = g.Run(ctx)
//
// # How reports travel
//
// Every host keeps the latest report of each host that its board accepted. Ten times a
// second it sends a datagram with as many of them as fit to each of three random hosts.
// Reports that it has sent the fewest times go first, and of those the youngest. Each
// version is sent 4 times in a cluster of up to 9 hosts, and 4 times more for each factor
// of ten. A report that says that its host drains goes before all others, and is sent 8
// times more, since it may be the host's last. Half of each datagram is reserved for
// reports, so that even a storm of joins and leaves does not hold them up. Only reports
// longer than that half wait for its end. Each report carries its age. Ages add up from hop
// to hop, so clocks need not agree. About every half minute, pairs of hosts exchange
// everything that they have over TCP.
//
// The rate at which a host sends is limited. So the time between two reports of a host
// grows with the cluster, and reports say how long it is: 0.5 s for up to some 70 hosts, 7
// s for a thousand. For larger clusters raise MaxRate, or do not let every host report.
//
// # Membership
//
// When SWIM finds a host dead, it is Down at once, unless its silence has shown that
// before. A member's name consists of the host's ID and boot, so a restarted host is a new
// member, and none of its former lives is in its way, at this or another address. Seeds are
// tried for ever, and so are the addresses of hosts that died without leaving. After a
// network partition, however long, the sides find each other again. A host that stops says
// so, and is Down on all boards within a second.
//
// # Trust
//
// Gossip needs a key. All datagrams and streams are encrypted with AES-256-GCM, under keys
// derived from the keyring's and from the cluster's name. A host with a key is trusted with
// all that it relays. A stranger cannot make a host use much more memory than the bytes that
// he sends: nothing is decoded before it is decrypted, memory for a stated length is used
// only as those bytes arrive, a stream may be no longer than a cluster of
// BoardConfig.MaxHosts needs, and at most 32 streams are served at once.
package gossip
