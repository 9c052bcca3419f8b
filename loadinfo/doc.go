// Package loadinfo tells each host of a cluster how loaded the others are.
//
// Twice a second, every host sends a [Report], a datagram of less than a hundred bytes. It
// says who the host is, where its peers reach it, and how many established connections its
// own sockets have for each service. A [Broadcaster] sends and receives reports over UDP,
// to the broadcast address of a network or to a list of peers. Package gossip carries them
// beyond one network, by way of other hosts. A [Table] keeps the latest report of each
// host, and makes an [lb.Snapshot] for each service, from which a policy of package lb
// chooses.
//
//	var conns atomic.Int32 // +1 and -1 as connections come and go
//	board := loadinfo.NewTable(loadinfo.TableConfig{})
//	err := board.SetSelf(loadinfo.Self{
//		id:       "web-1",
//		Node:     netip.MustParseAddrPort("10.0.0.1:6080"),
//		Services: []loadinfo.LocalService{{Name: "www", Conns: lb.GaugeOf(&conns)}},
//	})
//
// Between reports, [Notices] push the counts of a few peers whenever they move.
//
// Package resource measures what else a host may run out of. Package health checks whether
// its own servers answer.
//
// # Guarantees
//
// A host is absent from snapshots until its first report: nothing is assumed about it,
// least of all that it is idle. It is Joining until it has been heard for two periods, so
// that no single datagram, old or relayed, brings a dead host back. When three reports in a
// row are missing it is Stale, and gets no new connections. When ten are missing it is
// Down: it leaves all snapshots, and its flows are probably lost. If it is heard again it
// is treated like a new host. It is forgotten after an hour. [lb.Host.Uptime] says how long
// it has been taking connections, for policies that start a host slowly.
//
// A bad network never empties the cluster. If more than half of a service's hosts are Stale
// at once, the network must be the cause, and they stay eligible. So do the last hosts of a
// service if all are Down, including this one. If all hosts are in their first two periods,
// they are accepted at once.
//
// Reports are ordered by (Boot, Seq), so an old datagram, delayed or replayed, changes
// nothing. A host that restarts has a higher Boot. If its clock has gone back meanwhile, it
// is accepted once its former self is down. A host that comes back at another address
// replaces its former self once ten reports of that are missing. A host with a new name at
// the same address replaces the old name at once. If two live hosts have one name, the first
// one stays, and the other's reports are refused with [ErrConflict], until sixty reports of
// the first are missing. A board that meets both within two periods keeps the lower Boot.
//
// Hosts with different names in [Self.Cluster] never get on each other's boards.
//
// Reports contain no times, so the clocks of hosts need not agree. A Table gets the time
// from its caller. time.Now includes the monotonic clock, so a step of the wall clock
// changes nothing.
//
// # Trust
//
// With a [Keyring] each report carries an HMAC-SHA256 tag, truncated to 16 bytes as RFC
// 2104 section 5 allows, made with one of the cluster's keys. Without one, it carries a
// CRC-32C, which detects damage but stops no attacker: use that only on private networks of
// the cluster. A datagram that is recorded and sent again is refused as long as the board
// remembers its sender.
package loadinfo
