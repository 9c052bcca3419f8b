package ownport

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/skip"
)

// as runs f as another user.
func as(t *testing.T, uid int, f func()) {
	t.Helper()
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // and the thread ends with the goroutine
		_, _, errno := unix.RawSyscall(unix.SYS_SETRESUID, uintptr(uid), uintptr(uid), ^uintptr(0))
		if errno == 0 {
			f()
			done <- nil
			return
		}
		done <- errno
	}()
	require.NoError(t, <-done)
}

// If a user has bound a port first, packets to it still come to this process.
func TestUsurpedPort(t *testing.T) {
	lab.Require(t)
	for _, own := range []string{"127.0.0.1", "::1", "0.0.0.0", "::"} {
		for _, bound := range []string{own, "", "::"} {
			t.Run(fmt.Sprintf("%s, bound at %q", own, bound), func(t *testing.T) {
				var packets net.PacketConn
				var calls net.Listener
				as(t, 65534, func() {
					var err error
					packets, err = net.ListenPacket("udp", net.JoinHostPort(bound, "0"))
					require.NoError(t, err)
					calls, err = net.Listen("tcp", packets.LocalAddr().String())
					require.NoError(t, err)
				})
				defer packets.Close()
				defer calls.Close()
				at := netip.AddrPortFrom(netip.MustParseAddr(own), uint16(packets.LocalAddr().(*net.UDPAddr).Port))

				conn, err := ListenUDP(at)
				require.NoError(t, err)
				defer conn.Close()
				ln, err := ListenTCP(at)
				require.NoError(t, err)
				defer ln.Close()
				require.Equal(t, at.String(), ln.Addr().String())
				require.Greater(t, conn.LocalAddr().(*net.UDPAddr).Port, 1023, "the kernel chooses a free port")
				require.Greater(t, ln.TCPListener.Addr().(*net.TCPAddr).Port, 1023)

				client, err := net.Dial("udp", at.String())
				require.NoError(t, err)
				defer client.Close()
				_, err = io.WriteString(client, "hello")
				require.NoError(t, err)
				buf := make([]byte, 9)
				require.NoError(t, conn.SetDeadline(time.Now().Add(time.Minute)))
				n, _, err := conn.ReadFromUDPAddrPort(buf)
				require.NoError(t, err)
				require.Equal(t, "hello", string(buf[:n]))

				called, err := net.Dial("tcp", at.String())
				require.NoError(t, err)
				defer called.Close()
				require.NoError(t, ln.SetDeadline(time.Now().Add(time.Minute)))
				answered, err := ln.Accept()
				require.NoError(t, err)
				defer answered.Close()
				require.Equal(t, called.LocalAddr().String(), answered.RemoteAddr().String())
			})
		}
	}
}

// Copies receives datagrams to a port that another socket has, and no others.
func TestCopies(t *testing.T) {
	lab.Require(t)
	for _, own := range []string{"127.0.0.1", "::1"} {
		t.Run(own, func(t *testing.T) {
			usurper, err := net.ListenPacket("udp", net.JoinHostPort(own, "0"))
			require.NoError(t, err)
			defer usurper.Close()
			at := usurper.LocalAddr().(*net.UDPAddr).AddrPort()
			all := netip.IPv4Unspecified()
			if at.Addr().Is6() {
				all = netip.IPv6Unspecified()
			}
			c, err := ListenCopies(netip.AddrPortFrom(all, at.Port()))
			require.NoError(t, err)
			defer c.Close()
			require.Greater(t, c.LocalAddr().(*net.UDPAddr).Port, 1023, "the kernel chooses a free port")
			client, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(at.Addr(), 0)))
			require.NoError(t, err)
			defer client.Close()
			self := client.LocalAddr().(*net.UDPAddr).AddrPort()
			for _, to := range []netip.AddrPort{self, at} {
				_, err = client.WriteToUDPAddrPort([]byte(to.String()), to)
				require.NoError(t, err)
			}
			buf := make([]byte, 100)
			require.NoError(t, c.raw.SetDeadline(time.Now().Add(time.Minute)))
			n, from, err := c.ReadFromUDPAddrPort(buf)
			require.NoError(t, err)
			require.Equal(t, at.String(), string(buf[:n]))
			require.Equal(t, self, from)
		})
	}
}

// A port of this process's own user is not taken away, so a second router cannot start.
func TestOwnPort(t *testing.T) {
	first, err := ListenUDP(netip.MustParseAddrPort("127.0.0.1:0"))
	require.NoError(t, err)
	defer first.Close()
	at := first.LocalAddr().(*net.UDPAddr).AddrPort()
	_, err = ListenUDP(at)
	require.ErrorIs(t, err, unix.EADDRINUSE)
	calls, err := ListenTCP(at)
	require.NoError(t, err)
	defer calls.Close()
	_, err = ListenTCP(at)
	require.ErrorIs(t, err, unix.EADDRINUSE)
}

// The kernel lists a connection in TIME_WAIT as root's. That used to let another user keep the port.
func TestUsurperWithAClosedConnection(t *testing.T) {
	lab.Require(t)
	var calls net.Listener
	var packets net.PacketConn
	as(t, 65534, func() {
		calls, _ = net.Listen("tcp", "127.0.0.1:0")
		packets, _ = net.ListenPacket("udp", "127.0.0.1:0")
	})
	defer calls.Close()
	defer packets.Close()
	client, err := net.Dial("tcp", calls.Addr().String())
	require.NoError(t, err)
	server, err := calls.Accept()
	require.NoError(t, err)
	require.NoError(t, errors.Join(server.Close(), client.Close()))
	tcp, udp := netip.MustParseAddrPort(calls.Addr().String()), netip.MustParseAddrPort(packets.LocalAddr().String())
	ln, err := ListenTCP(tcp)
	require.NoError(t, err)
	defer ln.Close()
	for _, other := range []string{"127.0.0.1:0", fmt.Sprint("127.0.0.2:", tcp.Port())} {
		_, err := net.Dial("tcp", other)
		require.ErrorIs(t, err, unix.ECONNREFUSED, "it takes no other endpoint")
	}
	require.NoError(t, lab.Starve(func() (*Copies, error) { return ListenCopies(udp) }))
	require.NoError(t, lab.Starve(func() (io.Closer, error) { return lead(tcp, unix.IPPROTO_TCP, ln) }))
}

func TestWhoseSocketItIs(t *testing.T) {
	at, other := netip.MustParseAddrPort("10.0.0.1:1"), uint32(os.Getuid()+1)
	for name, tt := range map[string]struct {
		err        error
		host, port byte
		uid        uint32
		want       bool
	}{
		"another user's":  {unix.EADDRINUSE, 1, 1, other, true},
		"root's":          {unix.EADDRINUSE, 1, 1, 0, false},
		"this user's":     {unix.EADDRINUSE, 1, 1, other - 1, false},
		"another address": {unix.EADDRINUSE, 2, 1, other, false},
		"another port":    {unix.EADDRINUSE, 1, 2, other, false},
		"another error":   {unix.EACCES, 1, 1, other, false},
	} {
		s := &netlink.Socket{ID: netlink.SocketID{Source: net.IP{10, 0, 0, tt.host}, SourcePort: uint16(tt.port)}, UID: tt.uid, INode: 1}
		list := func(uint8) ([]*netlink.Socket, error) { return []*netlink.Socket{s}, nil }
		require.Equal(t, tt.want, usurped(tt.err, at, list), name)
		require.Equal(t, tt.want || tt.host == 2, usurped(tt.err, netip.MustParseAddrPort("0.0.0.0:1"), list), name)
	}
}

func TestOrdinaryUserRespectsRootAndItself(t *testing.T) {
	lab.Require(t)
	got := map[uint32]bool{}
	as(t, 1, func() {
		for uid := range uint32(3) {
			got[uid] = usurped(unix.EADDRINUSE, netip.MustParseAddrPort("0.0.0.0:1"), func(uint8) ([]*netlink.Socket, error) {
				return []*netlink.Socket{{ID: netlink.SocketID{SourcePort: 1}, UID: uid, INode: 1}}, nil
			})
		}
	})
	require.Equal(t, map[uint32]bool{0: false, 1: false, 2: true}, got)
}

func TestWildcardOfIPv6TakesIPv4Too(t *testing.T) {
	h := usurpedHost(t)
	var conn *UDPConn
	require.NoError(t, h.Do(func() (err error) { conn, err = ListenUDP(netip.MustParseAddrPort("[::]:6080")); return err }))
	defer conn.Close()
	_, err := conn.WriteToUDPAddrPort([]byte("x"), netip.MustParseAddrPort("127.0.0.1:6080"))
	require.NoError(t, err)
	require.NoError(t, conn.SetDeadline(time.Now().Add(time.Minute)))
	_, err = conn.Read(make([]byte, 1))
	require.NoError(t, err)
}

// usurpedHost returns a host on which another user has the port 6080.
func usurpedHost(t *testing.T) *lab.Host {
	lab.Require(t)
	l, err := lab.New(lab.Config{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	h, err := l.AddHost("host")
	require.NoError(t, err)
	free, err := h.Usurp(6080)
	require.NoError(t, err)
	t.Cleanup(free)
	return h
}

func TestFailuresArePassedOn(t *testing.T) {
	skip.Long(t, "it attaches and detaches many programs")
	h, at := usurpedHost(t), netip.MustParseAddrPort("0.0.0.0:6080")
	for _, listen := range []func() (io.Closer, error){
		func() (io.Closer, error) { return ListenUDP(at) },
		func() (io.Closer, error) { return ListenTCP(at) },
		func() (io.Closer, error) { return ListenCopies(at) },
	} {
		cycle := func() error {
			c, err := listen()
			if err != nil {
				return err
			}
			return c.Close()
		}
		for in := range lab.Injections(t) {
			want := in.Err()
			if strings.Contains(in.Site, "usurped") {
				want = unix.EADDRINUSE // an unknown owner keeps the port
			}
			require.ErrorIs(t, in.Do(func() error { return h.Do(cycle) }), want, in.Site)
		}
	}
	_, err := lead(at, unix.IPPROTO_UDP, new(net.UDPConn))
	require.ErrorIs(t, err, unix.EINVAL)
}

func TestOtherFamiliesAndPortsAreLeftAlone(t *testing.T) {
	h := usurpedHost(t)
	var ln *Listener
	require.NoError(t, h.Do(func() (err error) { ln, err = ListenTCP(netip.MustParseAddrPort("0.0.0.0:6080")); return err }))
	defer ln.Close()
	for _, to := range []string{"[::1]:6080", "127.0.0.1:6081", "127.0.0.1:6080"} {
		if c, err := h.DialContext(t.Context(), "tcp", to); err == nil {
			defer c.Close()
		}
	}
	require.NoError(t, ln.SetDeadline(time.Now().Add(time.Minute)))
	first, err := ln.Accept()
	require.NoError(t, err)
	defer first.Close()
	require.Equal(t, "127.0.0.1:6080", first.LocalAddr().String())
}

func TestCopiesNeedAWholeHeader(t *testing.T) {
	var c *Copies
	require.NoError(t, usurpedHost(t).Do(func() (err error) { c, err = ListenCopies(netip.MustParseAddrPort("0.0.0.0:9")); return err }))
	for _, datagram := range [][]byte{{0, 1, 0, 9, 0, 8, 0}, {0, 2, 0, 9, 0, 8, 0, 0}} {
		_, err := c.raw.WriteToIP(datagram, &net.IPAddr{IP: net.IP{127, 0, 0, 1}})
		require.NoError(t, err)
	}
	require.NoError(t, c.raw.SetDeadline(time.Now().Add(time.Minute)))
	n, from, err := c.ReadFromUDPAddrPort(make([]byte, 1))
	require.NoError(t, err)
	require.Zero(t, n)
	require.EqualValues(t, 2, from.Port())
	require.NoError(t, c.Close())
	_, _, err = c.ReadFromUDPAddrPort(nil)
	require.ErrorIs(t, err, net.ErrClosed)
}
