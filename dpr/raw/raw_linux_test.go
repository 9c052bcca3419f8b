package raw

import (
	"bytes"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	limit = 20 * time.Second // ends a test that hangs; no result depends on it

	peerA, peerB = dpr.PeerID(1), dpr.PeerID(2)
)

var (
	addr   = netip.MustParseAddr
	prefix = netip.MustParsePrefix

	// The elements are for IPv4 and IPv6.
	foreign = []netip.Addr{addr("198.51.100.7"), addr("2001:db8::7")}
	remote  = []netip.Addr{addr("203.0.113.9"), addr("2001:db8:1::9")}
)

// A world is three hosts on one segment. Host a sends, and b receives for the addresses in remote.
type world struct {
	t        *testing.T
	a, b, c  *lab.Host
	out, atB *Socket
}

func newWorld(t *testing.T, cfg Config) *world {
	t.Helper()
	skip.Missing(t, lab.Available()) // nothing here needs BPF
	l := lab.NewForTest(t)
	add := func(name, n string) *lab.Host {
		h, err := l.AddHost(name, prefix("10.1.0."+n+"/24"), prefix("fd01::"+n+"/64"))
		require.NoError(t, err)
		require.NoError(t, h.SetSysctl("net.ipv4.conf.all.rp_filter", "0"))
		require.NoError(t, h.SetSysctl("net.ipv4.conf.eth0.rp_filter", "0"))
		return h
	}
	w := &world{t: t, a: add("a", "1"), b: add("b", "2"), c: add("c", "3")}
	w.out, w.atB = w.open(w.a, cfg), w.receiver(w.b)
	require.NoError(t, w.out.SetPeers([]dpr.Peer{{ID: peerB, Addrs: addrs(w.b)}}))
	w.awaitResolved()
	return w
}

func addrs(h *lab.Host) []netip.Addr { return []netip.Addr{h.Addr4(), h.Addr6()} }

func (w *world) open(h *lab.Host, cfg Config) (s *Socket) {
	w.t.Helper()
	require.NoError(w.t, h.Do(func() (err error) {
		s, err = Open(cfg)
		return err
	}))
	timer := time.AfterFunc(limit, func() { s.Close() })
	w.t.Cleanup(func() {
		timer.Stop()
		require.NoError(w.t, s.Close())
	})
	return s
}

func (w *world) receiver(h *lab.Host) *Socket {
	s := w.open(h, Config{Interfaces: []string{"eth0"}})
	require.NoError(w.t, s.SetPeers([]dpr.Peer{{ID: peerA, Addrs: []netip.Addr{remote[0], addr("2001:db8:1::")}}}))
	return s
}

func (w *world) awaitResolved() {
	require.Eventually(w.t, func() bool {
		return w.neighbour(w.b.Addr4()).State == unix.NUD_REACHABLE && w.neighbour(w.b.Addr6()).State == unix.NUD_REACHABLE
	}, limit, time.Millisecond, "SetPeers resolves peers")
	w.expire()
}

// expire does what time would.
func (w *world) expire() { w.out.routes.expires = time.Time{} }

func (w *world) eth0(h *lab.Host) *netlink.LinkAttrs {
	link, err := h.Netlink().LinkByName("eth0")
	require.NoError(w.t, err)
	return link.Attrs()
}

// neighbour returns a's entry.
func (w *world) neighbour(a netip.Addr) netlink.Neigh {
	all, err := w.a.Netlink().NeighList(0, netlink.FAMILY_ALL)
	require.NoError(w.t, err)
	if i := slices.IndexFunc(all, func(n netlink.Neigh) bool { return n.IP.Equal(a.AsSlice()) }); i >= 0 {
		return all[i]
	}
	return netlink.Neigh{}
}

func (w *world) setNeighbour(a netip.Addr, at *lab.Host, state int) {
	require.NoError(w.t, w.a.Netlink().NeighSet(&netlink.Neigh{
		LinkIndex: w.eth0(w.a).Index, IP: a.AsSlice(), HardwareAddr: w.eth0(at).HardwareAddr, State: state,
	}))
}

func (w *world) write(pkts ...dpr.Packet) {
	w.t.Helper()
	n, err := w.out.Write(pkts)
	require.NoError(w.t, err)
	require.Equal(w.t, len(pkts), n, "%+v", w.out.Stats())
}

func (w *world) read(d dpr.Device) dpr.Packet {
	w.t.Helper()
	pkts := dpr.NewPackets(1, dpr.MaxPacket)
	_, err := d.Read(pkts)
	require.NoError(w.t, err)
	return pkts[0]
}

func (w *world) requireRead(d dpr.Device, want dpr.Packet) {
	w.t.Helper()
	got := w.read(d)
	require.Equal(w.t, want.Bytes(), got.Bytes())
	require.Equal(w.t, want.GSO, got.GSO)
}

func udp(src, dst netip.Addr, payload int) dpr.Packet {
	b := dprtest.UDP(netip.AddrPortFrom(src, 1000), netip.AddrPortFrom(dst, 2000), dprtest.Options{ID: 7, Payload: bytes.Repeat([]byte{'x'}, payload)})
	return dpr.Packet{Buf: b, Len: len(b), Verdict: dpr.ToNetwork}
}

// gsoPacket stands for five TCP segments.
func gsoPacket(src, dst netip.Addr) dpr.Packet {
	b := dprtest.TCP(netip.AddrPortFrom(src, 1000), netip.AddrPortFrom(dst, 2000), dprtest.Options{
		Flags: dprtest.ACK, ID: 7, DF: true, Payload: make([]byte, 5000), Checksum: dprtest.ChecksumPartial,
	})
	hdr := uint16(len(b) - 5000)
	gso := dpr.GSO{Type: dpr.GSOTCP4, NeedsCsum: true, CsumStart: hdr - 20, CsumOffset: 16, HdrLen: hdr, Size: 1000}
	if src.Is6() {
		gso.Type = dpr.GSOTCP6
	}
	return dpr.Packet{Buf: b, Len: len(b), GSO: gso, Verdict: dpr.ToNetwork}
}

func toPeer(p dpr.Packet) dpr.Packet {
	p.Verdict, p.Peer = dpr.ToPeer, peerB
	return p
}

func padded(p dpr.Packet, length int) dpr.Packet {
	p.Buf, p.Len = append(p.Buf, make([]byte, length-p.Len)...), length
	return p
}

func hostPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }

func TestPacketsGoWholeToAPeer(t *testing.T) {
	w := newWorld(t, Config{})
	for _, own := range [][]netip.Addr{addrs(w.b), {remote[0], w.b.Addr6()}, {w.b.Addr4()}} {
		require.NoError(t, w.out.SetPeers([]dpr.Peer{{ID: peerB, Addrs: own}}))
		require.Equal(t, 1500, w.out.LinkMTU(peerB))
		var sent []dpr.Packet
		for i := range batchSize {
			sent = append(sent, toPeer(udp(foreign[i%2], remote[i%2], i)), toPeer(gsoPacket(foreign[i%2], remote[i%2])))
		}
		w.write(sent[:batchSize+4]...)
		for _, p := range sent[:batchSize+4] {
			w.requireRead(w.atB, p)
		}
	}
	require.Zero(t, w.out.Stats().Routed)
}

func TestReadReturnsOnlyWhatIsForPeers(t *testing.T) {
	w := newWorld(t, Config{})
	for _, others := range []int{0, 5000} { // too many for a filter
		peers := []dpr.Peer{{ID: peerA, Addrs: []netip.Addr{remote[0]}}, {ID: 3, Addrs: remote[1:]}}
		for a := addr("fd09::1"); len(peers[0].Addrs) <= others; a = a.Next() {
			peers[0].Addrs = append(peers[0].Addrs, a)
		}
		require.NoError(t, w.atB.SetPeers(peers))
		atC := w.receiver(w.c)
		w.write(toPeer(udp(foreign[0], remote[0].Next(), 1)), toPeer(udp(foreign[0], remote[0], 2)),
			toPeer(udp(foreign[1], remote[1].Next(), 3)), toPeer(udp(foreign[1], remote[1], 4)))
		for i, id := range []dpr.PeerID{peerA, 3} {
			p := w.read(w.atB)
			require.Equal(t, udp(foreign[i], remote[i], 2+2*i).Buf, p.Bytes())
			require.Equal(t, id, p.Peer)
			require.Equal(t, dpr.L2, p.Mode)
		}

		// The bridge floods frames for an unknown MAC address.
		require.NoError(t, w.a.Netlink().NeighSet(&netlink.Neigh{
			LinkIndex: w.eth0(w.a).Index, IP: w.b.Addr4().AsSlice(), HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 9}, State: unix.NUD_PERMANENT,
		}))
		for i, at := range []*lab.Host{w.c, w.b} {
			w.expire()
			w.write(toPeer(udp(foreign[0], remote[0], 5+i)))
			w.setNeighbour(w.b.Addr4(), at, unix.NUD_PERMANENT)
		}
		w.requireRead(atC, udp(foreign[0], remote[0], 6))
		w.expire()
	}
}

func TestPaddingIsSent(t *testing.T) {
	w := newWorld(t, Config{})
	before := w.eth0(w.b).Statistics.RxBytes
	w.write(toPeer(padded(udp(foreign[0], remote[0], 1), 1500)))
	w.requireRead(w.atB, udp(foreign[0], remote[0], 1))
	require.GreaterOrEqual(t, w.eth0(w.b).Statistics.RxBytes-before, uint64(1500))
}

// A packet for an unresolved neighbour takes a raw IP socket, which must not believe what ICMP says about the path.
func TestForgedErrorsLowerNoMTU(t *testing.T) {
	w := newWorld(t, Config{})
	for i, dst := range addrs(w.c) {
		conn, err := w.c.ListenPacket("udp", netip.AddrPortFrom(dst, 2000).String())
		require.NoError(t, err)
		defer conn.Close()
		require.NoError(t, conn.SetDeadline(time.Now().Add(limit)))
		echoReply := dprtest.ICMP(addrs(w.a)[i], dst, []uint8{0, 129}[i], 0, 0, dprtest.Options{})
		require.NoError(t, w.b.Send(dprtest.TooBig(addrs(w.b)[i], echoReply, 1280, dprtest.ShortQuote)))
		require.Eventually(t, func() bool {
			routes, _ := w.a.Netlink().RouteGet(dst.AsSlice())
			return len(routes) > 0 && routes[0].MTU == 1280
		}, limit, time.Millisecond, "the kernel believes it")

		b := dprtest.UDP(netip.AddrPortFrom(foreign[i], 1000), netip.AddrPortFrom(dst, 2000), dprtest.Options{DF: true, Payload: make([]byte, 1400)})
		require.Zero(t, w.out.out.sendOne(b, &path{to: dst}))
		n, _, err := conn.ReadFrom(make([]byte, 1500))
		require.NoError(t, err)
		require.Equal(t, 1400, n)
	}
}

// The first packet for a neighbour is not lost, and this host is a destination like any other.
func TestPacketsReachSockets(t *testing.T) {
	w := newWorld(t, Config{})
	// Without ARP's help the first packet finds the neighbour unresolved.
	require.NoError(t, w.c.SetSysctl("net.ipv4.conf.eth0.arp_ignore", "8"))
	require.NoError(t, w.a.SetSysctl("net.ipv4.neigh.eth0.retrans_time_ms", "100"))
	require.NoError(t, w.a.SetSysctl("net.ipv4.neigh.eth0.mcast_solicit", "200"))
	for _, h := range []*lab.Host{w.c, w.a} {
		for i, dst := range addrs(h) {
			conn, err := h.ListenPacket("udp", netip.AddrPortFrom(dst, 2000).String())
			require.NoError(t, err)
			defer conn.Close()
			require.NoError(t, conn.SetDeadline(time.Now().Add(limit)))
			for _, payload := range []int{10, []int{4000, 1400}[i]} { // IPv4 in fragments
				w.write(udp(foreign[i], dst, payload))
				require.NotZero(t, w.out.Stats().Routed)
				require.NoError(t, w.c.SetSysctl("net.ipv4.conf.eth0.arp_ignore", "0"))
				n, from, err := conn.ReadFrom(make([]byte, 5000))
				require.NoError(t, err)
				require.Equal(t, payload, n)
				require.Equal(t, netip.AddrPortFrom(foreign[i], 1000).String(), from.String())
			}
		}
	}
}

func TestRoutesFollowMarkAndSource(t *testing.T) {
	counterparts := map[netip.Addr]netip.Addr{}
	w := newWorld(t, Config{Mark: 5, Source: func(a netip.Addr) netip.Addr { return counterparts[a] }})
	atC := w.receiver(w.c)
	for i, own := range addrs(w.a) {
		counterparts[foreign[i]] = own
		require.NoError(t, w.a.AddRoute(hostPrefix(remote[i]), addrs(w.b)[i]))
		require.NoError(t, w.a.Netlink().RouteAdd(&netlink.Route{
			Table: 9, Dst: netlink.NewIPNet(remote[i].AsSlice()), Gw: addrs(w.c)[i].AsSlice(),
		}))
		rule := netlink.NewRule()
		rule.Table, rule.Mark, rule.Src = 9, 5, netlink.NewIPNet(own.AsSlice())
		require.NoError(t, w.a.Netlink().RuleAdd(rule))
		for src, at := range map[netip.Addr]*Socket{own: atC, foreign[i]: atC, foreign[i].Next(): w.atB} {
			w.write(udp(src, remote[i], 1))
			w.requireRead(at, udp(src, remote[i], 1))
		}
	}
}

func TestNeighboursAreFollowedAndKeptFresh(t *testing.T) {
	w := newWorld(t, Config{})
	atC, p := w.receiver(w.c), toPeer(udp(foreign[0], remote[0], 1))
	w.write(p)
	w.requireRead(w.atB, p)

	w.setNeighbour(w.b.Addr4(), w.c, unix.NUD_STALE) // as after a gratuitous ARP
	time.Sleep(cacheTTL + time.Millisecond)
	w.write(p)
	w.requireRead(atC, p)
	require.NotEqual(t, unix.NUD_STALE, w.neighbour(w.b.Addr4()).State, "the kernel verifies it")

	w.setNeighbour(w.b.Addr4(), w.b, unix.NUD_PERMANENT)
	w.expire()
	w.write(p)
	w.requireRead(w.atB, p)
	require.Equal(t, unix.NUD_PERMANENT, w.neighbour(w.b.Addr4()).State)
	require.Zero(t, w.out.Stats().Routed)
}

// without runs f on host a without a capability.
func (w *world) without(capability int, f func()) {
	require.NoError(w.t, w.a.Do(func() error {
		header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
		var all [2]unix.CapUserData
		if err := unix.Capget(&header, &all[0]); err != nil {
			return err
		}
		fewer := all
		fewer[0].Effective &^= 1 << capability
		if err := unix.Capset(&header, &fewer[0]); err != nil {
			return err
		}
		f()
		return unix.Capset(&header, &all[0])
	}))
}

func TestCapabilities(t *testing.T) {
	w := newWorld(t, Config{})
	var err error
	w.without(unix.CAP_NET_RAW, func() { _, err = Open(Config{}) })
	require.ErrorContains(t, err, "CAP_NET_RAW")

	w.setNeighbour(w.b.Addr4(), w.b, unix.NUD_STALE)
	p := toPeer(udp(foreign[0], remote[0], 1))
	w.without(unix.CAP_NET_ADMIN, func() { _, err = w.out.Write([]dpr.Packet{p}) })
	require.NoError(t, err)
	w.requireRead(w.atB, p)
	require.NotEqual(t, unix.NUD_STALE, w.neighbour(w.b.Addr4()).State)
	require.EqualValues(t, 1, w.out.Stats().Routed)
}

func TestInterfaceWithoutEthernet(t *testing.T) {
	lab.Require(t)
	w := newWorld(t, Config{})
	var dev *tun.Interface
	require.NoError(t, w.a.Do(func() (err error) {
		dev, err = tun.Open(tun.Config{Up: true})
		return err
	}))
	defer dev.Close()
	defer time.AfterFunc(limit, func() { dev.Close() }).Stop()
	for i, dst := range remote {
		require.NoError(t, w.a.Netlink().RouteAdd(&netlink.Route{LinkIndex: dev.Index, Dst: netlink.NewIPNet(dst.AsSlice())}))
		want := gsoPacket(foreign[i], dst)
		w.write(want)
		got := w.read(dev)
		for got.GSO.Type == dpr.GSONone && got.Len < 200 { // the kernel's own solicitations
			got = w.read(dev)
		}
		require.Equal(t, want.Bytes(), got.Bytes())
		require.Equal(t, want.GSO, got.GSO)
	}
	require.NoError(t, w.out.SetPeers([]dpr.Peer{{ID: peerB, Addrs: remote}}))
	require.Zero(t, w.out.LinkMTU(peerB))
}

func TestSegmentsAreCutToTheMTU(t *testing.T) {
	w := newWorld(t, Config{})
	p := toPeer(gsoPacket(foreign[0], remote[0]))
	p.GSO.Size = 2000
	w.write(p)
	require.EqualValues(t, 1460, w.read(w.atB).GSO.Size)
}

func TestDropsByReason(t *testing.T) {
	w := newWorld(t, Config{})
	silent := addr("10.1.0.99")
	require.NoError(t, w.out.SetPeers([]dpr.Peer{{ID: peerB, Addrs: addrs(w.b)}, {ID: 3, Addrs: []netip.Addr{silent}}, {ID: 4, Addrs: remote}}))
	to := func(id dpr.PeerID, p dpr.Packet) dpr.Packet {
		p.Verdict, p.Peer = dpr.ToPeer, id
		return p
	}
	short := func() dpr.Packet { return udp(foreign[0], remote[0], 1) }
	df, badGSO, badSum := gsoPacket(foreign[0], remote[0]), short(), short()
	df.GSO, badGSO.GSO.Type, badSum.GSO = dpr.GSO{}, dpr.GSOTCP6, dpr.GSO{NeedsCsum: true, CsumStart: 900}
	n, err := w.out.Write([]dpr.Packet{
		{}, toPeer(badGSO), toPeer(badSum), to(9, short()), short(), to(4, short()),
		to(3, padded(short(), 100)), to(3, udp(foreign[1], remote[1], 1)),
		toPeer(df), toPeer(udp(foreign[1], remote[1], 1500)), toPeer(padded(short(), 1501)),
		toPeer(short()),
	})
	require.NoError(t, err)
	require.Equal(t, 1, n)
	require.Equal(t, [NumReasons]uint64{Malformed: 3, NoPeer: 1, NoRoute: 2, Unresolved: 2, TooLong: 3}, w.out.Stats().Dropped)
	w.requireRead(w.atB, short())
	require.Equal(t, "refused", (NumReasons - 1).String(), "each reason has a name")
}

func TestCostPerPacket(t *testing.T) {
	w := newWorld(t, Config{})
	require.NoError(t, w.a.AddRoute(prefix("0.0.0.0/0"), w.b.Addr4()))
	pkts, in := []dpr.Packet{udp(foreign[0], remote[0], 1), toPeer(gsoPacket(foreign[1], remote[1]))}, dpr.NewPackets(2, dpr.MaxPacket)
	before := w.out.Stats().Lookups
	require.Zero(t, testing.AllocsPerRun(500, func() {
		w.out.Write(pkts)
		w.atB.Read(in)
	}))
	require.Less(t, w.out.Stats().Lookups-before, uint64(500))

	client := pkts[:1]
	client[0].Buf[16] = 11
	require.Zero(t, testing.AllocsPerRun(2*maxRoutes, func() {
		client[0].Buf[19]++
		if client[0].Buf[19] == 0 {
			client[0].Buf[18]++
		}
		w.out.routes.expires = time.Now().Add(time.Hour)
		w.out.Write(client)
	}))
	require.LessOrEqual(t, len(w.out.routes.routes), maxRoutes)
	require.Zero(t, w.out.Stats().Dropped[NoRoute])
}

func TestClose(t *testing.T) {
	w := newWorld(t, Config{})
	for _, s := range []*Socket{w.out, w.atB} {
		done := make(chan error)
		go func() {
			_, err := s.Read(dpr.NewPackets(1, dpr.MaxPacket))
			done <- err
		}()
		require.NoError(t, s.Close())
		require.ErrorIs(t, <-done, os.ErrClosed)
		_, err := s.Write(nil)
		require.ErrorIs(t, err, os.ErrClosed)
		require.ErrorIs(t, s.SetPeers(nil), os.ErrClosed)
	}
}

func TestFailedOpenLeavesNothing(t *testing.T) {
	w := newWorld(t, Config{})
	before, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	require.ErrorContains(t, w.a.Do(func() error {
		_, err := Open(Config{Interfaces: []string{"eth9"}})
		return err
	}), `no interface "eth9"`)
	after, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	require.Len(t, after, len(before))
}
