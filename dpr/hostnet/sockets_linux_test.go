package hostnet

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/skip"
)

// track adds the client's connection to connection tracking, as if a container had it.
func (k *kernel) track(t *testing.T, s sight, state uint8, answered bool) {
	t.Helper()
	family, source := uint8(unix.AF_INET6), nl.CTA_IP_V6_SRC
	if s.own.Addr().Is4() {
		family, source = unix.AF_INET, nl.CTA_IP_V4_SRC
	}
	req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_NEW, unix.NLM_F_CREATE|unix.NLM_F_ACK)
	req.AddData(&nl.Nfgenmsg{NfgenFamily: family})
	for kind, ends := range map[int][]netip.AddrPort{nl.CTA_TUPLE_ORIG: {s.client, s.own}, nl.CTA_TUPLE_REPLY: {s.own, s.client}} {
		tuple := nl.NewRtAttr(unix.NLA_F_NESTED|kind, nil)
		ip, proto := tuple.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_IP, nil), tuple.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_PROTO, nil)
		proto.AddRtAttr(nl.CTA_PROTO_NUM, []byte{protocolTCP})
		for i, end := range ends {
			ip.AddRtAttr(source+i, end.Addr().AsSlice())
			proto.AddRtAttr(nl.CTA_PROTO_SRC_PORT+i, be.AppendUint16(nil, end.Port()))
		}
		req.AddData(tuple)
	}
	info := nl.NewRtAttr(unix.NLA_F_NESTED|nl.CTA_PROTOINFO, nil)
	info.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_PROTOINFO_TCP, nil).AddRtAttr(nl.CTA_PROTOINFO_TCP_STATE, []byte{state})
	req.AddData(info)
	req.AddData(nl.NewRtAttr(nl.CTA_TIMEOUT, be.AppendUint32(nil, 3600)))
	execute := func() error { _, err := req.Execute(unix.NETLINK_NETFILTER, 0); return err }
	skip.Missing(t, wrap(k.host.Do(execute), "needs connection tracking"))
	if answered {
		const seenReply, confirmed = 2, 8
		req.AddData(nl.NewRtAttr(nl.CTA_STATUS, be.AppendUint32(nil, seenReply|confirmed)))
		require.NoError(t, k.host.Do(execute))
	}
}

// The open connections of containers are neither held nor moved, although no socket here has them.
func trackedConnections(t *testing.T, k *kernel, s sight) {
	skip.BeforeLinux(t, 5, 18, "connection tracking in BPF")
	const synSent, synReceived, established, lastACK, timeWait = 1, 2, 3, 6, 7
	const stays, isNew, waits = "pass, local", "redirect, captured SYN", "drop, held"
	require.NoError(t, k.Hold(addrs(k.host), time.Hour))
	defer func() {
		require.NoError(t, k.Hold(addrs(k.host), 0))
		k.beat.shared.Held = 0
	}()
	for i, tt := range []struct {
		state        uint8
		answered     bool
		syn, segment string
	}{
		{synSent, true, isNew, waits}, {synReceived, true, isNew, stays}, {established, false, isNew, waits},
		{timeWait, true, isNew, waits}, {established, true, stays, stays}, {lastACK, true, stays, stays},
	} {
		s.client = withPort(s.client, uint16(100+i))
		k.track(t, s, tt.state, tt.answered)
		k.expect(t, tt.syn, dprtest.TCP(s.client, s.own, syn))
		k.expect(t, tt.segment, dprtest.TCP(s.client, s.own, data))
		f := dpr.Carried{Service: "web", Proto: dpr.TCP, Client: s.client, Dialled: s.own, Peer: linked}
		k.flows.Carry(&f)
		(&engine{queue: k.tun}).write(t, dprtest.TCP(s.client, s.own, syn))
		require.Equal(t, tt.syn == isNew, k.flows.Find(&f), "whether the engine's decision counts: %v", tt)
	}
	k.beat.setForwards(true) // then the engine may know better, and decides what waits
	defer k.beat.setForwards(false)
	k.expect(t, "redirect, captured other", dprtest.TCP(s.client, s.own, data), dprtest.TCP(withPort(s.client, 99), s.own, data))
}

// A server's datagram leaves from a shadow address only if it answers one that came to that address.
// Sockets of other namespaces are left alone.
func udpSources(t *testing.T, k *kernel, s sight) {
	skip.BeforeLinux(t, 5, 14, "a UDP reply from the dialled address")
	host := k.host
	listen := func(at string) *net.UDPConn {
		c, err := host.ListenPacket("udp", at)
		require.NoError(t, err)
		require.NoError(t, c.SetDeadline(time.Now().Add(limit)))
		t.Cleanup(func() { c.Close() })
		return c.(*net.UDPConn)
	}
	from, peer, shadow := withPort(s.own, 40001), s.peer[dpr.ByLink], s.shadow[dpr.ByLink]
	client, server := listen(from.String()), listen(":1000")
	source := func(c *net.UDPConn) netip.Addr {
		_, err := c.WriteToUDPAddrPort([]byte{1}, from)
		require.NoError(t, err)
		_, at, err := client.ReadFromUDPAddrPort(make([]byte, 1))
		require.NoError(t, err)
		return at.Addr().Unmap()
	}
	k.expect(t, "pass, shadowed", dprtest.UDP(from, withPort(peer, 1000), data))
	require.Equal(t, shadow.Addr(), source(server))
	require.Equal(t, s.own.Addr(), source(listen(":1001")))
	k.expect(t, "redirect, captured other", dprtest.UDP(from, withPort(s.own, 1002), data))
	bound := listen(withPort(shadow, 1002).String())
	require.Equal(t, shadow.Addr(), source(bound), "it keeps the source that it chose")
	require.Equal(t, withPort(peer, 1002).String(), bound.LocalAddr().String())
	if other := netip.MustParseAddr("fd01:1:2:3:4:5:6:7"); from.Addr().Is6() { // as in a /64
		put(t, k.datapath.objects.Arrivals, arrivalOf(from, protocolUDP), datapathArrival{Shadow: wordsOf(other), Port: netOrder(1000)})
		require.Equal(t, other, source(server))
	}

	k.expect(t, "pass, shadowed", dprtest.UDP(from, withPort(peer, 1000), data))
	l, err := lab.New(lab.Config{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	host, err = l.AddHost("twin", netip.PrefixFrom(from.Addr(), 24), netip.PrefixFrom(shadow.Addr(), 24))
	require.NoError(t, err)
	client = listen(from.String())
	require.Equal(t, from.Addr(), source(listen(":1000")))
	require.Equal(t, shadow.String(), listen(shadow.String()).LocalAddr().String())
}
