package bpf

import (
	"bytes"
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A role is the part that a host plays in a client's flows.
type role struct {
	name     string
	chosen   dpr.PeerID
	frontend netip.Addr // what the client dials
	server   netip.Addr // this host's address, if it serves the flows
	// via is the peer from whose tunnel the client's packets come, if any, and andBack says that its header asks for the replies.
	via         dpr.PeerID
	andBack     bool
	portChanged bool // the flows get another client port
}

// roles returns all roles of an address family.
func (s *diffHost) roles(family int) (all []role) {
	own := s.host.Addrs()[family]
	entered := [][2]netip.Addr{{own, own}, {takenOver[family], own}}
	if family == 1 {
		entered = append(entered, [2]netip.Addr{ownNetwork.Next(), ownNetwork.Next()})
		all = append(all, role{name: "serving a /64", frontend: peerNetwork.Next(), server: ownNetwork.Next()})
	}
	for _, at := range entered {
		for chosen, name := range peerNames {
			r := role{name: fmt.Sprintf("entry host at %v for %s", at[0], name), chosen: dpr.PeerID(chosen), frontend: at[0]}
			if chosen == 0 {
				r.server = at[1]
			}
			all = append(all, r)
		}
	}
	for id := l2Peer; id <= tunnelAndBackPeer; id++ {
		name, at := "serving "+peerNames[id], peerAddrs(id)[family]
		all = append(all,
			role{name: name + " by L2", frontend: at, server: own},
			role{name: name + " by tunnel", frontend: at, server: own, via: id},
			role{name: name + " by tunnel and back", frontend: at, server: own, via: id, andBack: true})
	}
	return all
}

// request returns a packet from the client to the frontend as it reaches the host.
func (s *diffHost) request(r role, b []byte) []byte {
	if r.via == 0 {
		return b
	}
	own, peer := s.tunnelEnds(r.via)
	return encapsulated(peer, own, b, r.andBack)
}

// reply returns a packet from the frontend to the client as the host gets it from the server. outer is its tuple.
func (s *diffHost) reply(r role, outer tuple, b []byte) []byte {
	if !r.server.IsValid() {
		own, peer := s.tunnelEnds(r.chosen)
		return encapsulated(peer, own, b, false)
	}
	inner := outer
	inner.from = netip.AddrPortFrom(r.server, outer.from.Port())
	if r.portChanged {
		inner.to = withPort(outer.to, alias(outer.to, outer.from))
	}
	return withTuple(b, inner)
}

// A dialogue collects the packets of a client's connection and UDP flow in a role.
type dialogue struct {
	*diffHost
	role              role
	client, web, game netip.AddrPort
	packets           [][]byte
}

func (s *diffHost) newDialogue(r role, client netip.AddrPort) *dialogue {
	return &dialogue{diffHost: s, role: r, client: client, web: netip.AddrPortFrom(r.frontend, port), game: netip.AddrPortFrom(r.frontend, 1000)}
}

// addRequests adds packets for the server.
func (d *dialogue) addRequests(packets ...[]byte) {
	for _, b := range packets {
		d.packets = append(d.packets, d.request(d.role, b))
	}
}

// addReplies adds packets for the client. Those without ports take the tuple of the first.
func (d *dialogue) addReplies(packets ...[]byte) {
	outer, _ := tupleOf(packets[0])
	for _, b := range packets {
		d.packets = append(d.packets, d.reply(d.role, outer, b))
	}
}

// exchange adds a segment and a datagram in each direction.
func (d *dialogue) exchange(o dprtest.Options) {
	o.Flags, o.Seq, o.Ack = ackFlag, 1, 1
	d.addRequests(dprtest.TCP(d.client, d.web, o), dprtest.UDP(d.client, d.game, o))
	d.addReplies(dprtest.TCP(d.web, d.client, o))
	d.addReplies(dprtest.UDP(d.game, d.client, o))
}

// begin opens both flows.
func (d *dialogue) begin() {
	d.addRequests(dprtest.TCP(d.client, d.web, dprtest.Options{Flags: synFlag, MSS: 9000}))
	d.addReplies(dprtest.TCP(d.web, d.client, dprtest.Options{Flags: synFlag | ackFlag, Ack: 1, MSS: 9000, TCPOptions: []byte{1}}))
	d.exchange(dprtest.Options{})
}

// proceed adds all that may happen in open flows, and ends the connection.
func (d *dialogue) proceed() {
	d.exchange(data)
	d.exchange(withOptions(testAddrs{}, data))
	d.exchange(dprtest.Options{TOS: 0xb9, Checksum: dprtest.ChecksumWrong})
	d.exchange(dprtest.Options{TTL: 2})
	if d.client.Addr().Is4() {
		d.exchange(dprtest.Options{Checksum: dprtest.ChecksumZero})
	}
	for i, order := range [][]int{{0, 1, 2}, {0, 2, 1}} {
		long := dprtest.Options{ID: uint16(i + 7), Payload: make([]byte, 3000+i)}
		in, out := dprtest.Fragment(dprtest.UDP(d.client, d.game, long), 1280), dprtest.Fragment(dprtest.UDP(d.game, d.client, long), 1280)
		d.addRequests(in[order[0]], in[order[1]], in[order[2]])
		d.addReplies(out[order[0]], out[order[1]], out[order[2]])
	}
	router := d.addrsOf(map[bool]int{true: 1}[d.client.Addr().Is6()]).client.Addr().Next()
	for _, quote := range []int{dprtest.ShortQuote, dprtest.LongQuote} {
		d.addRequests(dprtest.TooBig(router, dprtest.TCP(d.web, d.client, data), 1280, quote),
			dprtest.PortUnreachable(d.client.Addr(), dprtest.UDP(d.game, d.client, data), quote))
		d.addReplies(dprtest.PortUnreachable(d.web.Addr(), dprtest.UDP(d.client, d.game, data), quote))
	}
	d.addReplies(dprtest.TooBig(router, dprtest.TCP(d.client, d.web, data), 1280, dprtest.ShortQuote))
	for _, mtu := range []int{d.mtu(dpr.TunnelAndBack), 1500} {
		fits := mtu - len(dprtest.TCP(d.client, d.web, dprtest.Options{}))
		d.exchange(dprtest.Options{DF: true, Payload: make([]byte, fits)})
	}
	d.addRequests(dprtest.TCP(d.client, d.web, dprtest.Options{Flags: dprtest.FIN | ackFlag, Seq: 1500, Ack: 1}))
	d.addReplies(dprtest.TCP(d.web, d.client, dprtest.Options{Flags: dprtest.FIN | ackFlag, Seq: 1500, Ack: 1501}))
	d.addRequests(dprtest.TCP(d.client, d.web, dprtest.Options{Flags: ackFlag, Seq: 1501, Ack: 1501}))
}

// scripts returns the scripts of an address family.
func (s *diffHost) scripts(family int) (all []script) {
	client := s.addrsOf(family).client
	for i, r := range s.roles(family) {
		add := func(name string, partial bool, write func(d *dialogue)) {
			d := s.newDialogue(r, client)
			write(d)
			all = append(all, script{name: r.name + ", " + name, chosen: r.chosen, packets: d.packets, partial: partial})
		}
		add("whole flows", i%2 == 0, func(d *dialogue) { d.begin(); d.proceed() })
		add("limits", false, (*dialogue).reachLimits)
		add("strays", false, (*dialogue).addStrays)
		add("the host sends first", false, (*dialogue).sendFirst)
		if r.chosen != 0 {
			add("retransmitted SYN", false, func(d *dialogue) {
				d.addRequests(dprtest.TCP(d.client, d.web, syn))
				d.begin()
				d.exchange(data)
			})
		}
	}
	member := s.newDialogue(role{frontend: peerAddrs(l2Peer)[family], server: s.host.Addrs()[family]}, withPort(s.addrsOf(family).peer[dpr.Tunnel], 40000))
	member.begin()
	member.proceed()
	all = append(all, script{name: "a peer as the client", packets: member.packets})
	ownGame := netip.AddrPortFrom(s.host.Addrs()[family], member.game.Port())
	toPeer := dprtest.UDP(ownGame, member.game, dprtest.Options{})
	fromPeer := dprtest.UDP(member.game, ownGame, dprtest.Options{})
	all = append(all, script{name: "the host asks a peer's server", chosen: tunnelPeer, packets: [][]byte{toPeer, fromPeer, toPeer, fromPeer}})
	return slices.Concat(all, s.collisions(family), s.probes(family), s.edgeCases(family))
}

// reachLimits adds packets that cannot go on as they are.
func (d *dialogue) reachLimits() {
	d.begin()
	d.exchange(dprtest.Options{TTL: 1})
	for _, mtu := range []int{d.mtu(dpr.TunnelAndBack), 1500} {
		fits := mtu - len(dprtest.TCP(d.client, d.web, dprtest.Options{}))
		d.exchange(dprtest.Options{DF: true, Payload: make([]byte, fits+1)})
		d.exchange(dprtest.Options{ID: uint16(mtu), Payload: make([]byte, fits+20)})
	}
	d.exchange(dprtest.Options{Checksum: dprtest.ChecksumZero})
	late := dprtest.Fragment(dprtest.UDP(d.client, d.game, dprtest.Options{ID: 9, Payload: make([]byte, 2000)}), 1280)
	d.addRequests(late[1], late[0])
}

// addStrays adds packets of unknown flows, and a refused connection.
func (d *dialogue) addStrays() {
	reset := dprtest.Options{Flags: dprtest.RST, Seq: 1}
	d.addRequests(dprtest.TCP(d.client, d.web, reset), dprtest.TooBig(d.client.Addr(), dprtest.TCP(d.web, d.client, data), 1280, dprtest.ShortQuote),
		dprtest.TCP(d.client, withPort(d.web, 81), syn), dprtest.UDP(d.client, d.web, data), dprtest.IP(d.client.Addr(), d.web.Addr(), 47, data))
	d.addReplies(dprtest.TCP(d.web, d.client, data))
	d.addRequests(dprtest.TCP(d.client, d.web, data))
	own := role{frontend: d.web.Addr(), server: cmp.Or(d.role.server, d.web.Addr())} // the stack refuses it
	if i := slices.Index(takenOver, own.server); i >= 0 {
		own.server = d.host.Addrs()[i]
	}
	d.packets = append(d.packets, d.reply(own, tuple{header.ProtoTCP, d.web, d.client}, dprtest.TCP(d.web, d.client, reset)))
	for _, seq := range []uint32{1000, 1000, 5000} {
		d.addRequests(dprtest.TCP(d.client, d.web, dprtest.Options{Flags: synFlag, Seq: seq}))
		d.addReplies(dprtest.TCP(d.web, d.client, dprtest.Options{Flags: dprtest.RST | ackFlag, Ack: seq + 1}))
	}
}

// collisions returns scripts in which a client dials two addresses from one port, and this host serves both.
func (s *diffHost) collisions(family int) (all []script) {
	own := s.host.Addrs()[family]
	direct, overL2 := role{frontend: own, server: own}, role{frontend: peerAddrs(l2Peer)[family], server: own}
	andBack := role{frontend: peerAddrs(tunnelAndBackPeer)[family], server: own, via: tunnelAndBackPeer, andBack: true}
	for i, pair := range [][2]role{{direct, overL2}, {overL2, direct}, {overL2, andBack}, {andBack, {frontend: takenOver[family], server: own}}} {
		pair[1].portChanged = true
		first, second := s.newDialogue(pair[0], s.addrsOf(family).client), s.newDialogue(pair[1], s.addrsOf(family).client)
		first.begin()
		second.begin()
		second.proceed()
		begun := len(first.packets)
		first.proceed()
		packets := slices.Concat(first.packets[:begun], second.packets, first.packets[begun:])
		all = append(all, script{name: fmt.Sprint("collision ", i), packets: packets, partial: i%2 == 0})
	}
	return all
}

// probes returns scripts with clients that use the ports of probes, and replies to this host's probes.
func (s *diffHost) probes(family int) (all []script) {
	for _, r := range s.roles(family) {
		if r.via == 0 {
			continue
		}
		c := script{name: r.name + ", probes"}
		own, peer := s.tunnelEnds(r.via)
		d := s.newDialogue(r, netip.AddrPortFrom(s.addrsOf(family).client.Addr(), datapath.FirstProbePort+1000+uint16(dpr.TunnelAndBack)))
		d.addRequests(dprtest.TCP(d.client, d.web, probeSYN), dprtest.TCP(d.client, d.game, probeSYN))
		d.addReplies(dprtest.TCP(d.web, d.client, dprtest.Options{Flags: synFlag | ackFlag, Ack: 1, MSS: 9000}))
		d.addRequests(dprtest.TCP(d.client, d.web, dprtest.Options{Flags: dprtest.RST, Seq: 1}))
		c.packets = d.packets
		reply := dprtest.TCP(s.addrsOf(family).own, withPort(s.addrsOf(family).own, datapath.FirstProbePort), probeReply)
		c.packets = append(c.packets, reply, encapsulated(peer, own, reply, false))
		all = append(all, c)
	}
	return all
}

// edgeCases returns scripts with one unusual packet each, in the middle of flows of all kinds.
func (s *diffHost) edgeCases(family int) (all []script) {
	at := s.addrsOf(family)
	own, peer := s.tunnelEnds(tunnelAndBackPeer)
	list := edgePackets(s.runner, at)
	for _, b := range list {
		list = append(list, encapsulated(peer, own, b, false))
	}
	for _, to := range []netip.AddrPort{at.own, at.peer[dpr.L2]} {
		for _, ext := range []dprtest.Extension{dprtest.Auth(1, 1), dprtest.Routing(0, to.Addr()), dprtest.Routing(1, to.Addr()), dprtest.AtomicFragment(1)}[:4*family] {
			list = append(list, dprtest.TCP(at.client, to, dprtest.Options{Flags: ackFlag, Seq: 1, Extensions: []dprtest.Extension{ext}}))
		}
		late := dprtest.Options{Flags: synFlag, TCPOptions: append(bytes.Repeat([]byte{1}, 10), 2, 4, 99, 99)}
		list = append(list, append(dprtest.TCP(at.client, to, data), 0, 0, 0), dprtest.TCP(at.client, to, late),
			dprtest.TCP(withPort(at.client, 9), to, dprtest.Options{Flags: synFlag | dprtest.RST}))
	}
	list = append(list, dprtest.TooBig(at.client.Addr(), dprtest.TCP(at.peer[dpr.L2], at.client, data), 1280, dprtest.ShortQuote))
	list[len(list)-1] = withChecksums(replaceAddr(list[len(list)-1], 0, at.peer[dpr.L2].Addr(), at.own.Addr()))
	list = append(list, dprtest.TooBig(at.client.Addr(), dprtest.TCP(at.own, at.client, withOptions(at, data)), 1280, dprtest.LongQuote))
	flagged := dprtest.TCP(at.client, at.peer[dpr.TunnelAndBack], data)
	flagged = append(gueHead(peer, own, flagged, true), flagged...)
	flagged[3] = 1
	list = append(list, dprtest.UDP(peer, own, dprtest.Options{Payload: flagged}))
	begin, _ := s.flowsOfAllKinds(family, tunnelAndBackPeer)
	early := [][]byte{dprtest.TCP(at.client, at.own, syn), dprtest.TCP(at.client, at.own, dprtest.Options{Flags: ackFlag, Seq: 1 << 20})}
	gone := netip.AddrPortFrom(takenOver[family], port)
	stray := [][]byte{dprtest.TCP(at.client, gone, data), dprtest.TCP(at.client, gone, syn)}
	return append(all, script{name: "far from the SYN", chosen: l2Peer, packets: early}, script{name: "a SYN after a stray", chosen: l2Peer, packets: stray},
		script{name: "oddities", chosen: tunnelAndBackPeer, restartOnDifference: true, setUp: begin, packets: list})
}

// flowsOfAllKinds returns packets that begin flows of one client at several frontends, and others that continue them.
func (s *diffHost) flowsOfAllKinds(family int, chosen dpr.PeerID) (begin, proceed [][]byte) {
	own := s.host.Addrs()[family]
	entry := role{frontend: own, chosen: chosen}
	if chosen == 0 {
		entry.server = own
	}
	for _, r := range []role{
		entry,
		{frontend: peerAddrs(l2Peer)[family], server: own, portChanged: chosen == 0},
		{frontend: peerAddrs(tunnelAndBackPeer)[family], server: own, via: tunnelAndBackPeer, andBack: true, portChanged: true},
	} {
		d := s.newDialogue(r, s.addrsOf(family).client)
		d.begin()
		begin, d.packets = append(begin, d.packets...), nil
		d.exchange(data)
		proceed = append(proceed, d.packets...)
	}
	return begin, proceed
}

// edgePackets returns packets that are cut short, or nearly match a rule.
func edgePackets(k *runner, s testAddrs) [][]byte {
	own, peer := k.tunnelEnds(tunnelAndBackPeer)
	reply, bare := dprtest.TCP(s.own, s.client, data), len(dprtest.TCP(s.own, s.client, dprtest.Options{}))
	about := errorAbout(s, reply)
	patched := func(b []byte, at int, with ...byte) []byte { return slices.Concat(b[:at], with, b[at+len(with):]) }
	headed := func(e ...dprtest.Extension) []byte {
		return dprtest.TCP(s.client, s.own, dprtest.Options{Seq: 1, Extensions: e})
	}
	list := [][]byte{
		patched(about, len(about)/2, 0x55), patched(about, len(about)/2, 0x44),
		errorAbout(s, dprtest.IP(s.own.Addr(), s.client.Addr(), 47, dprtest.Options{Payload: reply[bare-20:]})),
		encapsulated(peer, own, reply[:bare-1], false), encapsulated(peer, peer, reply, false), dprtest.TCP(peer, own, data),
		dprtest.UDP(peer, withPort(own, 9), data), fragments(testAddrs{client: peer, game: own})[0],
		errorAbout(s, dprtest.TCP(withPort(s.own, datapath.FirstProbePort), s.own, data)), dprtest.UDP(s.game, withPort(s.own, datapath.FirstProbePort), data),
		dprtest.TCP(s.game, withPort(s.own, datapath.FirstProbePort), data), dprtest.TCP(withPort(s.own, 9), withPort(s.own, datapath.FirstProbePort), data),
		headed(slices.Repeat([]dprtest.Extension{dprtest.DestOpts(8)}, 4)...),
		dprtest.TCP(s.client, s.peer[dpr.L2], dprtest.Options{Extensions: []dprtest.Extension{dprtest.AtomicFragment(1), dprtest.DestOpts(16)}}),
	}
	ports := dprtest.Options{ID: 7, Payload: bytes.Repeat(be.AppendUint16(be.AppendUint16(nil, 1000), s.client.Port()), 500)}
	list = append(list,
		dprtest.Fragment(dprtest.UDP(s.client, s.peer[dpr.L2], ports), 1280)[1],
		dprtest.IP(s.client.Addr(), s.own.Addr(), 47, dprtest.Options{Payload: reply}), patched(reply, 0, 0x44), cut(about, dprtest.ShortQuote-3),
		aboutFragment(s, dprtest.Fragment(dprtest.UDP(s.game, s.client, ports), 1280)[1]), // its data looks like ports
		replaceAddr(about, 0, s.own.Addr(), s.client.Addr()),                              // only the quote counts
		encapsulated(peer, own, dprtest.TCP(s.own, withPort(s.own, datapath.FirstProbePort), data), false), fragments(s)[0])
	for _, kind := range []byte{3, 5, 11, 12, 127, 128} {
		list = append(list, patched(about, bare-20, kind))
	}
	for _, quoted := range [][]byte{dprtest.UDP(withPort(own, 9), peer, data), dprtest.TCP(own, peer, data), dprtest.UDP(peer, own, data), dprtest.UDP(own, withPort(peer, 9), data)} {
		list = append(list, dprtest.TooBig(peer.Addr(), quoted, 1280, dprtest.ShortQuote))
	}
	for i := 0; own.Addr().Is6() && i < 16; i += 4 { // each word of the address counts
		list = append(list, patched(encapsulated(peer, own, reply, false), 24+i, 0x20))
	}
	for _, o := range [][]byte{{0, 2, 2, 4, 99, 99}, {30, 1, 2, 4, 99, 99}, {30, 2, 30, 4, 99, 99, 2, 4, 99, 99}, {1, 1, 1, 1, 1, 1, 1, 1, 1, 30, 4, 99, 99, 99, 99, 99, 99}} {
		list = append(list, dprtest.TCP(s.client, s.own, dprtest.Options{Flags: synFlag, TCPOptions: o}))
	}
	for _, o := range [][]byte{{1, 2, 4, 99}, {1, 1, 1, 1, 1, 1, 1, 1, 1, 2, 3, 99, 99, 99, 99, 99}} { // nearly an MSS
		list = append(list, dprtest.TCP(s.client, s.own, dprtest.Options{Flags: synFlag, TCPOptions: o, Payload: []byte{99}}))
	}
	for _, b := range [][]byte{headed(dprtest.HopByHop(), dprtest.AtomicFragment(1), dprtest.DestOpts(8)), about, dprtest.UDP(s.client, s.game, data)} {
		for n := bare - 19; n < len(b); n += 8 {
			list = append(list, b[:n])
		}
	}
	return append(list, dprtest.TCP(s.own, s.client, dprtest.Options{MSS: 9000}), segmentFragments(s.own, s.client, data)[1],
		cut(dprtest.PortUnreachable(s.own.Addr(), dprtest.UDP(s.client, s.own, data), 0), 1))
}

// sendFirst lets the host send from its services' ports, before the client has sent anything. What the client then sends
// are answers only if they go to the address from which the host has sent.
func (d *dialogue) sendFirst() {
	own := d.host.Addrs()[0]
	if d.client.Addr().Is6() {
		own = d.host.Addrs()[1]
	}
	from := netip.AddrPortFrom(own, d.game.Port())
	short := dprtest.Options{Payload: []byte("time?")}
	long := dprtest.Options{ID: 7, Payload: make([]byte, 2000)}

	d.packets = append(d.packets, dprtest.UDP(from, d.client, short))
	for range 3 {
		d.addRequests(dprtest.UDP(d.client, d.game, short))
	}
	d.addRequests(dprtest.Fragment(dprtest.UDP(d.client, d.game, long), 1280)...)

	other := withPort(d.client, d.client.Port()+1)
	long.ID++
	d.packets = append(d.packets, dprtest.Fragment(dprtest.UDP(from, other, long), 1280)...)
	d.addRequests(dprtest.UDP(other, d.game, short))

	d.packets = append(d.packets, dprtest.TCP(netip.AddrPortFrom(own, d.web.Port()), d.client, syn))
	d.addRequests(dprtest.TCP(d.client, d.web, dprtest.Options{Flags: dprtest.SYN | dprtest.ACK, Ack: 1}))
}
