package gue

import (
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const peerA, peerB = dpr.PeerID(1), dpr.PeerID(1<<16 + 2)

// eachLoopback runs a subtest on the loopback address of each family.
func eachLoopback(t *testing.T, test func(t *testing.T, addr string)) {
	t.Run("IPv4", func(t *testing.T) { test(t, "127.0.0.1") })
	t.Run("IPv6", func(t *testing.T) {
		skip.WithoutIPv6(t)
		test(t, "::1")
	})
}

// pair returns two uplinks on an address of this host that are each other's peers. They have keyOne.
func pair(t testing.TB, addr string, cfg Config) (a, b *Uplink) {
	t.Helper()
	open := func() (*Uplink, netip.AddrPort) {
		at := netip.AddrPortFrom(netip.MustParseAddr(addr), 0)
		conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(at))
		require.NoError(t, err)
		cfg.Addr, cfg.Conn, cfg.Keys = at, conn, []string{keyOne}
		u, err := Open(cfg)
		require.NoError(t, err)
		t.Cleanup(func() { u.Close() })
		return u, conn.LocalAddr().(*net.UDPAddr).AddrPort()
	}
	a, atA := open()
	b, atB := open()
	require.NoError(t, a.SetPeers([]dpr.Peer{{ID: peerB, Node: atB}}))
	require.NoError(t, b.SetPeers([]dpr.Peer{{ID: peerA, Node: atA}}))
	return a, b
}

func packet(b []byte, to dpr.PeerID) dpr.Packet {
	p := dprtest.Packet(b, dpr.GSO{})
	p.Peer = to
	return p
}

func write(t testing.TB, u *Uplink, pkts ...dpr.Packet) {
	t.Helper()
	n, err := u.Write(pkts)
	require.NoError(t, err)
	require.Equal(t, len(pkts), n)
}

// read reads one packet, and requires that a sent it.
func read(t *testing.T, u *Uplink) []byte {
	t.Helper()
	pkts := dpr.NewPackets(1, dpr.MaxPacket)
	n, err := u.Read(pkts)
	require.NoError(t, err)
	require.Equal(t, 1, n)
	require.Equal(t, peerA, pkts[0].From)
	require.Equal(t, dpr.Headroom, pkts[0].Off)
	return pkts[0].Bytes()
}

func TestUplink(t *testing.T) {
	eachLoopback(t, func(t *testing.T, addr string) {
		a, b := pair(t, addr, Config{})
		write(t, a, packet(inner4, peerB), packet(inner6, peerB))
		require.Equal(t, inner4, read(t, b))
		require.Equal(t, inner6, read(t, b))
		require.Equal(t, Stats{Sent: 2}, passed(a))
		require.Zero(t, drops(a))
		require.Equal(t, Stats{Received: 2}, passed(b))
		require.Zero(t, drops(b))
	})
}

// A GSO packet is sent as its segments, each with its own checksum.
func TestGSOPacket(t *testing.T) {
	a, b := pair(t, "127.0.0.1", Config{})
	p := packet(dprtest.TCP(client4, server4, dprtest.Options{
		Flags: dprtest.ACK, Seq: 1000, Payload: make([]byte, 2500), Checksum: dprtest.ChecksumPartial,
	}), peerB)
	p.GSO = dpr.GSO{Type: dpr.GSOTCP4, NeedsCsum: true, CsumStart: 20, CsumOffset: 16, HdrLen: 40, Size: 1000}
	write(t, a, p)
	for _, length := range []int{1040, 1040, 540} {
		got := read(t, b)
		require.Len(t, got, length)
		require.NoError(t, dprtest.Check(got))
	}
	require.EqualValues(t, 3, a.Stats().Sent)
}

func TestDropsByReason(t *testing.T) {
	a, b := pair(t, "127.0.0.1", Config{})
	badFrame := packet(inner4, peerB)
	badFrame.GSO.Type = dpr.GSOTCP6
	n, err := a.Write([]dpr.Packet{packet(inner4, 99), packet([]byte("no IP"), peerB), badFrame})
	require.NoError(t, err)
	require.Zero(t, n)
	require.Equal(t, Stats{}, passed(a))
	require.Equal(t, [numReasons]uint64{noPeer: 1, malformed: 2}, drops(a))

	a.socket = newSocket(refusing{a.conn}, false)
	n, err = a.Write([]dpr.Packet{packet(inner4, peerB)})
	require.NoError(t, err, "the device is not gone")
	require.Zero(t, n)
	require.EqualValues(t, 1, drops(a)[refusedBySystem])

	_, why := b.decapDatagram(inner4, nil, 0)
	require.Equal(t, unknownPeer, why)
}

type refusing struct{ Conn }

func (refusing) WriteToUDPAddrPort([]byte, netip.AddrPort) (int, error) {
	return 0, errors.New("message too long")
}

// An echo is a Conn whose datagrams come back from where they were sent.
type echo struct {
	queue  [][]byte
	to     netip.AddrPort
	closes int
}

func (e *echo) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	e.queue, e.to = append(e.queue, slices.Clone(b)), to
	return len(b), nil
}

func (e *echo) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	n := copy(b, e.queue[0])
	e.queue = e.queue[1:]
	return n, e.to, nil
}

func (e *echo) Close() error { e.closes++; return nil }

func TestUseOfTheConn(t *testing.T) {
	conn := &echo{queue: [][]byte{{3}}}
	u, err := Open(Config{Keys: []string{keyOne}, Addr: server4, Conn: conn})
	require.NoError(t, err)
	u.Write([]dpr.Packet{packet(inner4, peerA)})                                                         // before there are peers
	require.NoError(t, u.SetPeers([]dpr.Peer{{ID: peerA, Node: netip.AddrPortFrom(server4.Addr(), 0)}})) // itself, so the echo has the right cookie
	u.Write([]dpr.Packet{packet(inner4, peerA)})
	require.Equal(t, server4, conn.to, "the default port is its own")
	require.Equal(t, inner4, conn.queue[1][headerLen:])

	n, err := u.Read(nil)
	require.NoError(t, err)
	require.Zero(t, n)
	require.Equal(t, inner4, read(t, u), "the short datagram is skipped")
	require.Equal(t, Stats{Sent: 1, Received: 1}, passed(u))
	require.Equal(t, [numReasons]uint64{noPeer: 1, tooShort: 1}, drops(u))
	require.NoError(t, u.Close())
	require.Equal(t, 1, conn.closes)
}

func TestOwnSocket(t *testing.T) {
	a, _ := pair(t, "127.0.0.1", Config{})
	free := a.conn.(*net.UDPConn).LocalAddr().(*net.UDPAddr).AddrPort()
	require.NoError(t, a.Close())
	u, err := Open(Config{Keys: []string{keyOne}, Addr: free})
	require.NoError(t, err)
	defer u.Close()
	require.NoError(t, u.SetPeers([]dpr.Peer{{ID: peerA, Node: free}}))
	u.Write([]dpr.Packet{packet(inner4, peerA)})
	require.Equal(t, inner4, read(t, u))
}

// Keys are changed one host at a time, and nothing is lost.
func TestKeyRotation(t *testing.T) {
	a, b := pair(t, "127.0.0.1", Config{})
	for _, keys := range [][]string{{keyOne, keyTwo}, {keyTwo, keyOne}, {keyTwo}} {
		for _, u := range []*Uplink{a, b} {
			require.NoError(t, u.SetKeys(keys...))
			write(t, a, packet(inner4, peerB))
			require.Equal(t, inner4, read(t, b))
		}
	}
}

func TestClose(t *testing.T) {
	a, _ := pair(t, "127.0.0.1", Config{})
	done := make(chan error)
	go func() {
		_, err := a.Read(dpr.NewPackets(1, dpr.MaxPacket))
		done <- err
	}()
	require.NoError(t, a.Close())
	require.NoError(t, a.Close())
	require.ErrorIs(t, <-done, os.ErrClosed)
	_, err := a.Write([]dpr.Packet{packet(inner4, peerB)})
	require.ErrorIs(t, err, os.ErrClosed)
}

func TestOpenRefuses(t *testing.T) {
	a, _ := pair(t, "127.0.0.1", Config{})
	taken := a.conn.(*net.UDPConn).LocalAddr().(*net.UDPAddr).AddrPort()
	valid := []string{keyOne}
	for _, tc := range []struct {
		addr netip.AddrPort
		keys []string
		says string
	}{
		{netip.AddrPort{}, valid, "give one unicast address"},
		{netip.MustParseAddrPort("0.0.0.0:6080"), valid, "give one unicast address"},
		{netip.MustParseAddrPort("[fe80::1%lo]:6080"), valid, "give one unicast address"},
		{taken, valid, "another process"},
		{server4, nil, "Keys is empty"},
		{server4, []string{keyOne, "short"}, "Keys[1] has 5 bytes"},
	} {
		_, err := Open(Config{Keys: tc.keys, Addr: tc.addr})
		require.ErrorContains(t, err, tc.says)
	}
}

func TestSetPeersRefuses(t *testing.T) {
	a, _ := pair(t, "127.0.0.1", Config{})
	before := a.peers.Load()
	one, other := netip.MustParseAddrPort("10.0.0.1:0"), netip.MustParseAddrPort("10.0.0.2:0")
	for says, peers := range map[string][]dpr.Peer{
		"ID 0":         {{Node: one}},
		"unicast":      {{ID: 1, Node: netip.MustParseAddrPort("224.0.0.1:1")}},
		"family":       {{ID: 1, Node: netip.MustParseAddrPort("[fd00::1]:1")}},
		"ID 1 belongs": {{ID: 1, Node: one}, {ID: 1, Node: other}},
		"same address": {{ID: 1, Node: one}, {ID: 2, Node: one}},
	} {
		require.ErrorContains(t, a.SetPeers(peers), says)
	}
	require.Same(t, before, a.peers.Load())
}
