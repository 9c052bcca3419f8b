package neighbour

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/mdlayher/arp"
	"github.com/mdlayher/ndp"
	"github.com/mdlayher/packet"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// limit is far more than any of these tests takes.
const limit = time.Minute

func TestMain(m *testing.M) {
	lab.ParallelByBudget()
	goleak.VerifyTestMain(m)
}

// A world is a link with a client, the owner of some addresses, and a standby that proxies them.
type world struct {
	*testing.T
	lab                    *lab.Lab
	client, owner, standby *lab.Host
}

// newLoneHost returns a host without neighbours. Unlike newWorld, it does not make the test parallel.
func newLoneHost(t *testing.T) (world, *lab.Host) {
	l := lab.NewForTest(t)
	w := world{T: t, lab: l}
	return w, w.host("client", "1")
}

func newWorld(t *testing.T) world {
	t.Parallel() // tests mostly wait for the kernel
	w, client := newLoneHost(t)
	w.client, w.owner, w.standby = client, w.host("owner", "2"), w.host("standby", "3")
	return w
}

func (w world) host(name, number string) *lab.Host {
	h, err := w.lab.AddHost(name, netip.MustParsePrefix("10.1.0."+number+"/24"), netip.MustParsePrefix("fd01::"+number+"/64"))
	require.NoError(w, err)
	return h
}

// open opens a Proxy on a host, and does not run it.
func (w world) open(h *lab.Host) *Proxy {
	return lab.CallOn(w, h, func() (*Proxy, error) { return Open(Config{Interface: "eth0"}) })
}

// runProxy runs a Proxy on a host until the test ends.
func (w world) runProxy(h *lab.Host) *Proxy {
	s := w.open(h)
	ended := make(chan error)
	go func() { ended <- s.Run(w.Context()) }()
	w.Cleanup(func() { require.NoError(w, <-ended) })
	return s
}

// awaitNeighbour waits until the client's kernel has the host's MAC address for the
// address.
func (w world) awaitNeighbour(a netip.Addr, at *lab.Host) {
	index, mac := w.client.Link(w, "eth0").Attrs().Index, at.MAC(w).String()
	require.Eventually(w, func() bool {
		list, err := w.client.Netlink().NeighList(index, netlink.FAMILY_ALL)
		return err == nil && slices.ContainsFunc(list, func(n netlink.Neigh) bool {
			return n.IP.Equal(a.AsSlice()) && n.HardwareAddr.String() == mac
		})
	}, limit, time.Millisecond, "%v is at %s", a, at.Name())
}

// send sends a datagram from the client.
func (w world) send(to netip.Addr) {
	c := w.client.DialForTest(w, "udp", netip.AddrPortFrom(to, 9).String())
	_, err := c.Write([]byte("x"))
	require.NoError(w, err)
}

// tap opens a packet socket on a host.
func (w world) tap(h *lab.Host, protocol int) *packet.Conn {
	ifi := lab.CallOn(w, h, func() (*net.Interface, error) { return net.InterfaceByName("eth0") })
	conn := lab.CallOn(w, h, func() (*packet.Conn, error) { return packet.Listen(ifi, packet.Datagram, protocol, nil) })
	w.Cleanup(func() { conn.Close() })
	require.NoError(w, conn.SetReadDeadline(time.Now().Add(limit)))
	return conn
}

// receive waits until a UDP datagram to the address has reached the tap's host.
func (w world) receive(tap *packet.Conn, a netip.Addr) {
	for b := make([]byte, maxFrame); ; {
		n, _, err := tap.ReadFrom(b)
		require.NoError(w, err)
		var p header.Packet
		if p.Parse(b[:n]) == header.OK && p.Proto == header.ProtoUDP && p.Destination().Addr() == a {
			return
		}
	}
}

// setProxied makes a Proxy proxy addresses, and waits until it does.
func (w world) setProxied(s *Proxy, addrs ...netip.Addr) {
	require.NoError(w, s.SetProxied(addrs))
	require.Eventually(w, func() bool {
		return !slices.ContainsFunc(addrs, func(a netip.Addr) bool { return !s.handleSolicitation(a.Next(), a) })
	}, limit, time.Millisecond)
}

// awaitAnnounced waits until a Proxy has made all announcements of an address.
func (w world) awaitAnnounced(s *Proxy, a netip.Addr) {
	require.Eventually(w, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.entries[a].unsent == 0
	}, limit, time.Millisecond)
}

// resolve returns the MAC address that a Proxy finds for an address.
func (w world) resolve(s *Proxy, a netip.Addr) net.HardwareAddr {
	ctx, cancel := context.WithTimeout(w.Context(), limit)
	defer cancel()
	mac, err := s.Resolve(ctx, a)
	require.NoError(w, err)
	return mac
}

// addAddr gives a host an address, which its kernel does not announce.
func (w world) addAddr(h *lab.Host, a netip.Addr) {
	net := &net.IPNet{IP: a.AsSlice(), Mask: net.CIDRMask(a.BitLen()-8, a.BitLen())}
	require.NoError(w, h.Netlink().AddrAdd(h.Link(w, "eth0"), &netlink.Addr{IPNet: net, Flags: unix.IFA_F_NODAD}))
}

// inBothFamilies runs a test with an address that nobody has.
func inBothFamilies(t *testing.T, test func(w world, a netip.Addr)) {
	t.Parallel()
	for _, a := range []string{"10.1.0.77", "fd01::77"} {
		t.Run(a, func(t *testing.T) { test(newWorld(t), netip.MustParseAddr(a)) })
	}
}

// Neighbours that know the dead owner send their frames to the standby, until the owner is back.
func TestTakeover(t *testing.T) {
	inBothFamilies(t, func(w world, a netip.Addr) {
		s, back := w.runProxy(w.standby), w.runProxy(w.owner)
		w.client.SetNeighbour(w, a, w.owner, netlink.NUD_STALE)
		require.NoError(w, s.SetProxied([]netip.Addr{a}))
		w.awaitNeighbour(a, w.standby)
		tap := w.tap(w.standby, unix.ETH_P_ALL)
		w.send(a)
		w.receive(tap, a)
		require.NoError(w, back.Announce([]netip.Addr{a})) // its kernel lacks the address, so no check finds it
		w.awaitNeighbour(a, w.owner)
		require.Eventually(w, func() bool { return s.HasYielded(a) }, limit, time.Millisecond)
		require.False(w, back.IsAddrInUse(w.Context(), a))
		require.NoError(w, s.SetProxied(nil))
		require.False(w, s.HasYielded(a))
	})
}

func TestSilentOwnerIsFound(t *testing.T) {
	inBothFamilies(t, func(w world, a netip.Addr) {
		s := w.runProxy(w.standby)
		w.setProxied(s, a)
		w.awaitAnnounced(s, a)
		w.client.SetNeighbour(w, a, w.standby, netlink.NUD_STALE)
		w.addAddr(w.owner, a)
		w.awaitNeighbour(a, w.owner)
		require.True(w, s.HasYielded(a))
	})
}

// The owner may have come unnoticed: before a restart, or between two announcements.
func TestSolicitsBeforeEachAnnouncement(t *testing.T) {
	inBothFamilies(t, func(w world, a netip.Addr) {
		s := w.runProxy(w.standby)
		tap := w.tap(w.client, unix.ETH_P_ALL)
		require.NoError(w, s.SetProxied([]netip.Addr{a}))
		var frames string
		for b := make([]byte, maxFrame); strings.Count(frames, "announce") < announceCount; {
			n, _, err := tap.ReadFrom(b)
			require.NoError(w, err)
			frames += describe(b[:n], a)
		}
		require.Regexp(w, "^((solicit )+announce )+$", frames) // a busy machine solicits more than once
	})
}

// A switch replies to broadcasts in place of a dead machine, and a cloud also to unicasts.
func TestNetworkAnswersForTheOwner(t *testing.T) {
	inBothFamilies(t, func(w world, a netip.Addr) {
		s, network, tap := w.runProxy(w.standby), w.runProxy(w.client), w.tap(w.client, unix.ETH_P_ALL)
		var isCloud atomic.Bool
		go func() {
			for b := make([]byte, maxFrame); ; {
				n, _, err := tap.ReadFrom(b)
				if err != nil {
					return
				}
				isBroadcast := a.Is4() && b[18] == 0xff || a.Is6() && b[24] == 0xff // the target's MAC address, or the destination
				switch {
				case describe(b[:n], a) != "solicit ", !isBroadcast && !isCloud.Load():
				case a.Is4():
					_ = network.sendARP(arp.OperationReply, otherMAC, a, w.standby.Addr4(), s.ifi.HardwareAddr)
				default:
					reply := &ndp.NeighborAdvertisement{TargetAddress: a, Solicited: true, Options: linkLayer(ndp.Target, otherMAC)}
					_ = network.sendNDP(reply, a, w.standby.Addr6(), s.ifi.HardwareAddr)
				}
			}
		}()
		require.Equal(w, otherMAC, w.resolve(s, a))
		require.False(w, s.IsAddrInUse(w.Context(), a))
		require.False(w, s.IsAnsweredByNetwork(w.Context(), a))
		w.setProxied(s, a)
		w.awaitAnnounced(s, a)

		isCloud.Store(true)
		require.Eventually(w, func() bool { return s.IsAnsweredByNetwork(w.Context(), a) }, limit, time.Millisecond)
		require.False(w, s.IsAnsweredByNetwork(w.Context(), w.owner.Addr4()))
	})
}

// describe says what a frame does about an address.
func describe(frame []byte, a netip.Addr) string {
	var p arp.Packet
	if p.UnmarshalBinary(frame) == nil && p.Operation == arp.OperationRequest && p.TargetIP == a {
		return map[bool]string{false: "solicit ", true: "announce "}[p.SenderIP == a]
	}
	m, _ := ndp.ParseMessage(frame[min(len(frame), header.IPv6Len):])
	if ns, ok := m.(*ndp.NeighborSolicitation); ok && ns.TargetAddress == a {
		return "solicit "
	}
	if na, ok := m.(*ndp.NeighborAdvertisement); ok && na.TargetAddress == a {
		return "announce "
	}
	return ""
}

func TestIsAddrInUseSavesTheFirstSolicitation(t *testing.T) {
	w := newWorld(t)
	s, a := w.runProxy(w.standby), netip.MustParseAddr("10.1.0.77")
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.False(t, s.IsAddrInUse(ended, a))
	require.Empty(t, s.unusedSince, "it has not waited for a reply")
	require.False(t, s.IsAddrInUse(t.Context(), a))
	require.Contains(t, s.unusedSince, a)
	require.Eventually(t, func() bool { return s.IsAddrInUse(t.Context(), w.owner.Addr4()) }, limit, time.Millisecond)
}

// Resolve finds hosts and proxied addresses, and fails for unused ones.
func TestResolve(t *testing.T) {
	w := newWorld(t)
	s, resolver := w.runProxy(w.standby), w.runProxy(w.client)
	free := []netip.Addr{netip.MustParseAddr("10.1.0.77"), netip.MustParseAddr("fd01::7:77"), netip.MustParseAddr("fd01::8:77")}
	none := func(addrs ...netip.Addr) {
		for _, a := range addrs {
			ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
			_, err := resolver.Resolve(ctx, a)
			cancel()
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.ErrorContains(t, err, "eth0: no reply for "+a.String())
		}
	}
	for _, a := range w.owner.Addrs() {
		require.Equal(t, w.owner.MAC(w), w.resolve(resolver, a))
	}
	none(free...)
	require.NoError(t, s.SetProxied(free))
	for _, a := range free {
		require.Equal(t, w.standby.MAC(w), w.resolve(resolver, a))
	}
	require.NoError(t, s.SetProxied(free[:2])) // the second and the third have the same group
	none(free[2])
	w.resolve(resolver, free[1])
	require.NoError(t, s.Close())
	none(free...)
}

// Duplicate address detection gets no reply, and neither do frames for another host's MAC address. Frames stay in
// order, so a wrong reply would arrive before the expected one.
func TestWhatGetsNoReply(t *testing.T) {
	w := newWorld(t)
	require.NoError(t, w.standby.Netlink().SetPromiscOn(w.standby.Link(w, "eth0")))
	other := net.HardwareAddr{2, 0, 0, 0, 0, 99}
	s, resolver := w.runProxy(w.standby), w.runProxy(w.client)
	a4, a6 := netip.MustParseAddr("10.1.0.77"), netip.MustParseAddr("fd01::77")
	w.setProxied(s, a4, a6)

	tap := w.tap(w.client, unix.ETH_P_ARP)
	require.NoError(t, resolver.solicitARP(netip.IPv4Unspecified(), a4, broadcast))
	require.NoError(t, resolver.sendARP(arp.OperationRequest, resolver.ifi.HardwareAddr, netip.MustParseAddr("10.1.0.78"), a4, other))
	require.NoError(t, resolver.solicitARP(w.client.Addr4(), a4, broadcast))
	for b := make([]byte, maxFrame); ; {
		n, _, err := tap.ReadFrom(b)
		require.NoError(t, err)
		var p arp.Packet
		require.NoError(t, p.UnmarshalBinary(b[:n]))
		if p.Operation == arp.OperationReply && p.SenderIP != p.TargetIP {
			require.Equal(t, w.client.Addr4(), p.TargetIP)
			break
		}
	}

	tap = w.tap(w.client, unix.ETH_P_IPV6)
	require.NoError(t, resolver.solicitNDP(netip.IPv6Unspecified(), a6, broadcast))
	require.NoError(t, resolver.sendNDP(&ndp.NeighborSolicitation{TargetAddress: a6}, netip.MustParseAddr("fd01::78"), a6, other))
	require.NoError(t, resolver.solicitNDP(w.client.Addr6(), a6, broadcast))
	for b := make([]byte, maxFrame); ; {
		n, _, err := tap.ReadFrom(b)
		require.NoError(t, err)
		m, err := ndp.ParseMessage(b[40:n])
		if na, ok := m.(*ndp.NeighborAdvertisement); ok && err == nil && !na.Override {
			require.True(t, na.Solicited)
			require.Equal(t, w.client.Addr6().AsSlice(), b[24:40])
			break
		}
	}
}

// The owner's kernel can get a proxied address back: duplicate address detection succeeds.
func TestOwnerPassesDuplicateDetection(t *testing.T) {
	w := newWorld(t)
	a := netip.MustParseAddr("fd01::77")
	s := w.runProxy(w.standby)
	w.setProxied(s, a)
	w.client.SetNeighbour(w, a, w.standby, netlink.NUD_STALE)
	require.NoError(t, w.owner.SetSysctl("net.ipv6.conf.eth0.accept_dad", "1"))
	require.NoError(t, w.owner.SetSysctl("net.ipv6.conf.eth0.router_solicitation_delay", "0")) // start at once
	link := w.owner.Link(w, "eth0")
	require.NoError(t, w.owner.Netlink().AddrAdd(link, &netlink.Addr{IPNet: &net.IPNet{IP: a.AsSlice(), Mask: net.CIDRMask(64, 128)}}))
	flags := 0
	require.Eventually(t, func() bool {
		list, err := w.owner.Netlink().AddrList(link, netlink.FAMILY_V6)
		i := slices.IndexFunc(list, func(l netlink.Addr) bool { return l.IP.Equal(a.AsSlice()) })
		if err != nil || i < 0 {
			return false
		}
		flags = list[i].Flags
		return flags&unix.IFA_F_TENTATIVE == 0 || flags&unix.IFA_F_DADFAILED != 0
	}, limit, 10*time.Millisecond)
	require.Zero(t, flags&unix.IFA_F_DADFAILED)
	w.awaitNeighbour(a, w.owner)
	require.True(t, s.HasYielded(a))
}

// A neighbour checks by unicast whether a proxied address is still reachable.
func TestReachabilityIsConfirmed(t *testing.T) {
	w := newWorld(t)
	s, resolver := w.runProxy(w.standby), w.runProxy(w.client)
	a := netip.MustParseAddr("fd01::77")
	w.setProxied(s, a)
	reply := make(chan net.HardwareAddr, 1)
	require.NoError(t, resolver.countResolving(1))
	resolver.mu.Lock()
	resolver.waiters[reply] = a
	resolver.mu.Unlock()
	require.NoError(t, resolver.sendNDP(&ndp.NeighborSolicitation{TargetAddress: a}, w.client.Addr6(), a, w.standby.MAC(w)))
	select {
	case mac := <-reply:
		require.Equal(t, w.standby.MAC(w), mac)
	case <-time.After(limit):
		t.Fatal("no reply")
	}
}

// If the host has no address of one family, the other one still works.
func TestOneFamily(t *testing.T) {
	w := newWorld(t)
	h, err := w.lab.AddHost("bare")
	require.NoError(t, err)
	require.NoError(t, h.SetSysctl("net.ipv6.conf.eth0.disable_ipv6", "1"))
	s := w.runProxy(h)
	require.Equal(t, w.owner.MAC(w), w.resolve(s, w.owner.Addr4()))
	_, err = s.Resolve(t.Context(), w.owner.Addr6())
	require.ErrorContains(t, err, "no IPv6 address")
	a := netip.MustParseAddr("10.1.0.77")
	require.NoError(t, s.SetProxied([]netip.Addr{a}))
	require.Equal(t, h.MAC(w), w.resolve(w.runProxy(w.client), a))
}

func TestErrors(t *testing.T) {
	w := newWorld(t)
	err := w.owner.Do(func() error { _, err := Open(Config{Interface: "eth7"}); return err })
	require.ErrorContains(t, err, "interface eth7: ")
	err = w.owner.Do(func() error { _, err := Open(Config{Interface: "lo"}); return err })
	require.ErrorContains(t, err, "interface lo: it is not an Ethernet interface")
	s := w.runProxy(w.standby)
	good := netip.MustParseAddr("10.1.0.77")
	err = s.SetProxied([]netip.Addr{netip.MustParseAddr("224.0.0.1"), good})
	require.ErrorContains(t, err, "proxy 224.0.0.1: it must be a unicast address")
	require.Equal(t, w.standby.MAC(w), w.resolve(w.runProxy(w.client), good))
}

// The groups of proxied addresses are joined only while they are needed, and Run ends with the interface.
func TestGroups(t *testing.T) {
	w := newWorld(t)
	s := w.open(w.standby)
	ended := make(chan error)
	go func() { ended <- s.Run(context.Background()) }()
	joined := func() bool {
		return strings.Contains(w.standby.ReadProcNet(w, "igmp6"), "ff0200000000000000000001ffab0077")
	}
	a, b := netip.MustParseAddr("fd01::1:ab:77"), netip.MustParseAddr("fd01::2:ab:77")
	w.setProxied(s, a, b)
	require.True(t, joined())
	w.addAddr(w.owner, a) // otherwise the search for the owner would take 3 s
	w.setProxied(s, b)
	require.Eventually(t, func() bool {
		s.kernelMu.Lock()
		defer s.kernelMu.Unlock()
		return s.groups[netip.MustParseAddr("ff02::1:ffab:77")] == 1
	}, limit, time.Millisecond)
	require.True(t, joined())
	w.addAddr(w.owner, b)
	w.setProxied(s)
	require.Eventually(t, func() bool { return !joined() }, limit, 10*time.Millisecond)
	require.NoError(t, w.standby.Netlink().LinkSetDown(w.standby.Link(w, "eth0")))
	require.ErrorIs(t, <-ended, unix.ENETDOWN)
}

// A socket for all protocols slows down every packet, so there is one only while IPv6 needs it.
func TestTapsOnlyWhileNeeded(t *testing.T) {
	w := newWorld(t)
	s := w.runProxy(w.standby)
	taps := func() bool { return strings.Contains(w.standby.ReadProcNet(w, "packet"), " 0003 ") } // ETH_P_ALL
	w.setProxied(s, netip.MustParseAddr("10.1.0.9"))
	require.False(t, taps())
	w.setProxied(s, netip.MustParseAddr("fd01::9"))
	require.True(t, taps())
	w.addAddr(w.owner, netip.MustParseAddr("fd01::9")) // otherwise the search for the owner would take 3 s
	w.setProxied(s)
	require.Eventually(t, func() bool { return !taps() }, limit, 10*time.Millisecond)
	w.resolve(s, w.owner.Addr6())
	require.False(t, taps())
	require.Contains(t, w.standby.ReadProcNet(w, "raw6"), " 00000000:00000000 ", "nothing piles up in the socket that joins groups")
}

// Neighbours return to an owner that does not announce itself.
func TestOwnerIsAnnouncedAfterTheEnd(t *testing.T) {
	inBothFamilies(t, func(w world, a netip.Addr) {
		s := w.runProxy(w.standby)
		w.setProxied(s, a)
		w.awaitAnnounced(s, a)
		w.client.SetNeighbour(w, a, w.standby, netlink.NUD_STALE)
		w.addAddr(w.owner, a)
		w.setProxied(s)
		w.awaitNeighbour(a, w.owner)
		w.client.SetNeighbour(w, a, w.standby, netlink.NUD_STALE)
		s.AnnounceOwners([]netip.Addr{a})
		w.awaitNeighbour(a, w.owner)
	})
}

func TestWhereSolicitationsComeFrom(t *testing.T) {
	t.Parallel()
	w, h := newLoneHost(t)
	// This removes all addresses, and leaves new ones tentative.
	for _, setting := range [][2]string{{"disable_ipv6", "1"}, {"addr_gen_mode", "1"}, {"accept_dad", "1"}, {"dad_transmits", "200"}, {"disable_ipv6", "0"}} {
		require.NoError(t, h.SetSysctl("net.ipv6.conf.eth0."+setting[0], setting[1]))
	}
	s := w.runProxy(h)
	for _, step := range []struct {
		add   string
		flags int
		want  string
	}{
		{"fd01::1/64", unix.IFA_F_NODAD, "fd01::1"},
		{"fe80::1/64", 0, "fd01::1"},
		{"fd02::1/64", unix.IFA_F_NODAD, "fd02::1"}, // the kernel lists the newest first
		{"fe80::2/64", unix.IFA_F_NODAD, "fe80::2"},
	} {
		a, err := netlink.ParseAddr(step.add)
		require.NoError(t, err)
		a.Flags = step.flags
		require.NoError(t, h.Netlink().AddrAdd(h.Link(w, "eth0"), a))
		require.Eventually(t, func() bool {
			from, _ := s.sourceAddr(netip.MustParseAddr("fd01::9"))
			return from.String() == step.want
		}, limit, time.Millisecond, step.add)
	}
}

func TestRunRepeatsAnnouncements(t *testing.T) {
	t.Parallel()
	w, h := newLoneHost(t)
	s := w.runProxy(h)
	require.NoError(t, s.Announce([]netip.Addr{h.Addr4()}))
	require.Eventually(t, func() bool { return len(s.repeatsAdded) == 0 }, limit, time.Millisecond)
}
