package tun

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/linux/vnet"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// limit ends a test that hangs; no result depends on it.
const limit = time.Minute

// inNamespace runs f on a thread in its own network namespace, or skips the test if that is
// not permitted.
func inNamespace(t *testing.T, f func()) {
	t.Helper()
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine, and the namespace with it
		err := unix.Unshare(unix.CLONE_NEWNET)
		if err == nil {
			var fd int
			if fd, err = unix.Open(device, unix.O_RDWR, 0); err == nil {
				unix.Close(fd)
			}
		}
		done <- err
		if err == nil {
			defer close(done)
			f()
		}
	}()
	if err := <-done; err != nil {
		skip.Missing(t, fmt.Errorf("no TUN in a network namespace: %w", err))
	}
	<-done
}

// open returns an interface that is up and has an IPv4 address.
func open(t *testing.T, name string) *Interface {
	t.Helper()
	i, err := Open(name)
	require.NoError(t, err)
	t.Cleanup(func() { i.Close() })
	setUp(t, i.Name)
	return i
}

func setUp(t *testing.T, name string) {
	t.Helper()
	link, err := netlink.LinkByName(name)
	require.NoError(t, err)
	require.NoError(t, netlink.LinkSetUp(link))
	addAddr(t, link, "10.9.0.1/24")
}

// addIPv6 gives an interface that is up an IPv6 address, too.
func addIPv6(t *testing.T, name string) {
	t.Helper()
	link, err := netlink.LinkByName(name)
	require.NoError(t, err)
	addAddr(t, link, "fd00::1/64")
	awaitLocal(t, link.Attrs().Index)
}

func addAddr(t *testing.T, link netlink.Link, prefix string) {
	t.Helper()
	addr, err := netlink.ParseAddr(prefix)
	require.NoError(t, err)
	addr.Flags = unix.IFA_F_NODAD
	require.NoError(t, netlink.AddrAdd(link, addr))
}

// awaitLocal waits until the kernel accepts packets for the interface's IPv6 address: it
// adds the route in the background.
func awaitLocal(t *testing.T, index int) {
	t.Helper()
	want := netlink.Route{LinkIndex: index, Table: unix.RT_TABLE_LOCAL, Type: unix.RTN_LOCAL}
	for deadline := time.Now().Add(limit); time.Now().Before(deadline); runtime.Gosched() {
		routes, err := netlink.RouteListFiltered(netlink.FAMILY_V6, &want,
			netlink.RT_FILTER_OIF|netlink.RT_FILTER_TABLE|netlink.RT_FILTER_TYPE)
		require.NoError(t, err)
		for _, r := range routes {
			if r.Dst.IP.Equal(net.ParseIP("fd00::1")) {
				return
			}
		}
	}
	t.Fatal("no local route for fd00::1")
}

// swapEnds swaps source and destination, addresses and ports, which changes no checksum.
func swapEnds(p *dpr.Packet) {
	b := p.Bytes()
	swap := func(at, n int) {
		for i := at; i < at+n; i++ {
			b[i], b[i+n] = b[i+n], b[i]
		}
	}
	if b[0]>>4 == 4 {
		swap(12, 4)
		swap(20, 2)
		return
	}
	swap(8, 16)
	swap(40, 2)
}

// TestEcho sends datagrams, one at a time and in a GSO packet, into the interface and back to the kernel, which checks
// every checksum.
func TestEcho(t *testing.T) {
	for _, name := range []string{"echo0", "echo%d"} {
		for _, far := range []string{"10.9.0.2", "fd00::2"} {
			t.Run(name+" "+far, func(t *testing.T) {
				if netip.MustParseAddr(far).Is6() {
					skip.WithoutIPv6(t)
				}
				inNamespace(t, func() { echo(t, name, far) })
			})
		}
	}
}

func echo(t *testing.T, name, far string) {
	i := open(t, name)
	require.Equal(t, "echo0", i.Name)

	addr := netip.AddrPortFrom(netip.MustParseAddr(far), 99)
	if addr.Addr().Is6() {
		addIPv6(t, i.Name)
	}
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(addr))
	require.NoError(t, err)
	defer conn.Close()

	got := make(chan int, 8)
	go bounce(i, got)
	payload := make([]byte, 3000)
	for k := range payload {
		payload[k] = byte(k)
	}
	require.NoError(t, lab.SetOption(conn, unix.SOL_UDP, unix.UDP_SEGMENT, 1200))
	_, err = conn.Write(payload)
	require.NoError(t, err)
	buf := make([]byte, 2000)
	var back []byte
	require.NoError(t, conn.SetReadDeadline(time.Now().Add(limit)))
	for len(back) < len(payload) {
		n, err := conn.Read(buf)
		require.NoError(t, err)
		back = append(back, buf[:n]...)
	}
	require.Equal(t, payload, back)
	if skip.HasLinux(6, 2) { // before, the kernel cuts those of UDP
		require.Equal(t, 3, <-got, "the GSO packet comes whole")
	}
	require.NoError(t, i.Close())
	require.NoError(t, i.Close())
}

// bounce sends UDP packets back to their senders until the device closes. It reports how
// many datagrams each packet stood for.
func bounce(d dpr.Device, got chan<- int) {
	pkts := dpr.NewPackets(8, dpr.MaxPacket)
	for {
		n, err := d.Read(pkts)
		if err != nil {
			return
		}
		for k := range pkts[:n] {
			p := &pkts[k]
			b := p.Bytes()
			if b[0]>>4 == 4 && b[9] != unix.IPPROTO_UDP || b[0]>>4 == 6 && b[6] != unix.IPPROTO_UDP {
				continue
			}
			segs := 1
			if p.GSO.Size > 0 {
				segs = (p.Len - int(p.GSO.HdrLen) + int(p.GSO.Size) - 1) / int(p.GSO.Size)
			}
			swapEnds(p)
			if _, err := d.Write(pkts[k : k+1]); err != nil {
				return
			}
			select {
			case got <- segs:
			default:
			}
		}
	}
}

// TestTCPGSOPackets runs a TCP connection out of the interface and back into it, and checks that GSO packets pass in
// both directions.
func TestTCPGSOPackets(t *testing.T) {
	inNamespace(t, func() {
		i := open(t, "")
		require.Greater(t, transfer(t, i, i), 10_000, "longest packet")
	})
}

// transfer sends some megabytes through a device that is set up, ends it by closer, and returns the length of its
// longest packet.
func transfer(t *testing.T, i dpr.Device, closer io.Closer) (longest int) {
	l, err := net.Listen("tcp", "10.9.0.1:80")
	require.NoError(t, err)
	defer l.Close()
	stop := make(chan int)
	go func() { stop <- relayTCP(i) }()

	const total = 4 << 20
	sum := make(chan int, 1)
	go func() {
		c, err := l.Accept()
		if err != nil {
			sum <- -1
			return
		}
		defer c.Close()
		n, _ := io.CopyN(io.Discard, c, total) // after an error n is too small
		sum <- int(n)
	}()
	d := net.Dialer{Timeout: limit}
	c, err := d.DialContext(t.Context(), "tcp", "10.9.0.2:80")
	require.NoError(t, err)
	_, err = c.Write(make([]byte, total))
	require.NoError(t, err)
	require.Equal(t, total, <-sum)
	c.Close()
	closer.Close()
	return <-stop
}

// relayTCP makes 10.9.0.2 a mirror: packets to it come back to 10.9.0.1 as if it had sent
// them. It returns the length of the longest packet.
func relayTCP(d dpr.Device) (longest int) {
	pkts := dpr.NewPackets(64, dpr.MaxPacket)
	for {
		n, err := d.Read(pkts)
		if err != nil {
			return longest
		}
		k := 0
		for m := range pkts[:n] {
			b := pkts[m].Bytes()
			if b[0]>>4 != 4 || b[9] != unix.IPPROTO_TCP {
				continue
			}
			for j := 12; j < 16; j++ { // only the addresses: both ends have their own ports
				b[j], b[j+4] = b[j+4], b[j]
			}
			longest = max(longest, len(b))
			pkts[k], pkts[m] = pkts[m], pkts[k]
			k++
		}
		if _, err := d.Write(pkts[:k]); err != nil {
			return longest
		}
	}
}

func TestCloseWakesReadAndLeaksNothing(t *testing.T) {
	inNamespace(t, func() {
		pkts := dpr.NewPackets(1, dpr.MaxPacket)
		require.NoError(t, lab.ExhaustDescriptors(func() (*Interface, error) { return Open("") })) // also starts Go's poller
		before := descriptors(t)
		for range skip.Size(5, 200) { // a deletion takes the kernel 30 ms
			i, err := Open("cycle0") // the name is free again each time
			require.NoError(t, err)
			got := make(chan error)
			go func() {
				_, err := i.Read(pkts)
				got <- err
			}()
			runtime.Gosched()
			require.NoError(t, i.Close())
			select {
			case err := <-got:
				require.ErrorIs(t, err, os.ErrClosed)
			case <-time.After(limit):
				require.Fail(t, "Read was not woken")
			}
			require.NoError(t, i.Close())
		}
		require.Equal(t, before, descriptors(t))
		_, err := netlink.LinkByName("cycle0")
		require.Error(t, err, "the interface is gone")
	})
}

func descriptors(t *testing.T) int {
	t.Helper()
	entries, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	return len(entries)
}

func TestFailedOpenLeavesNothing(t *testing.T) {
	inNamespace(t, func() {
		taken := open(t, "taken0")
		before := descriptors(t)
		for name, says := range map[string]string{"taken0": "another process", "lo": "another kind", "a-name-of-16-byt": "15 bytes", "a/b": "a/b"} {
			_, err := Open(name)
			require.ErrorContains(t, err, says, name)
		}
		require.Equal(t, before, descriptors(t))
		require.NoError(t, taken.Close())
	})
}

func TestDeletedInterfaceIsAnError(t *testing.T) {
	inNamespace(t, func() {
		i := open(t, "")
		got := make(chan error)
		go func() {
			pkts := dpr.NewPackets(8, dpr.MaxPacket)
			for {
				if _, err := i.Read(pkts); err != nil {
					got <- err
					return
				}
			}
		}()
		link, err := netlink.LinkByName(i.Name)
		require.NoError(t, err)
		require.NoError(t, netlink.LinkDel(link))
		require.ErrorIs(t, <-got, errGone)
		_, err = i.Write([]dpr.Packet{dprtest.Packet(make([]byte, 40), dpr.GSO{})})
		require.ErrorIs(t, err, errGone)
		require.ErrorContains(t, err, i.Name)
	})
}

// A network manager may set the interface down for a moment. An error would end the router.
func TestAnInterfaceThatIsDownDropsPackets(t *testing.T) {
	inNamespace(t, func() {
		i, err := Open("")
		require.NoError(t, err)
		defer i.Close()
		n, err := i.Write([]dpr.Packet{dprtest.Packet(udpDatagram(10), dpr.GSO{})})
		require.Zero(t, n)
		require.NoError(t, err)
	})
}

// fake returns an interface on one end of a socket pair that keeps message boundaries like
// a TUN. It also returns the other end.
func fake(t *testing.T) (*Interface, int) {
	t.Helper()
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	require.NoError(t, unix.SetsockoptInt(fds[0], unix.SOL_SOCKET, unix.SO_SNDBUF, 1<<20))
	i := newInterface(os.NewFile(uintptr(fds[0]), ""), "fake0")
	t.Cleanup(func() { i.Close(); unix.Close(fds[1]) })
	return i, fds[1]
}

// udpDatagram returns a UDP packet in IPv4 that is for nobody on the host.
func udpDatagram(payload int) []byte {
	at := netip.MustParseAddrPort("192.0.2.1:9")
	return dprtest.UDP(at, at, dprtest.Options{Payload: make([]byte, payload)})
}

func udpGSOPacket(payload, size int) dpr.Packet {
	return dprtest.Packet(udpDatagram(payload), dpr.GSO{
		Type: dpr.GSOUDP, NeedsCsum: true, CsumStart: 20, CsumOffset: 6, HdrLen: 28, Size: uint16(size),
	})
}

func TestWriteDropsBadPackets(t *testing.T) {
	inNamespace(t, func() {
		i := open(t, "")
		noHeadroom := dprtest.Packet(udpDatagram(5), dpr.GSO{})
		noHeadroom.Off = vnet.Len - 1
		bad := udpGSOPacket(2500, 1000)
		bad.GSO.CsumStart = 60000
		n, err := i.Write([]dpr.Packet{noHeadroom, bad, dprtest.Packet(udpDatagram(8), dpr.GSO{})})
		require.NoError(t, err)
		require.Equal(t, 1, n)
	})
}

func TestNothingAllocates(t *testing.T) {
	q, far := fake(t)
	pkts := dpr.NewPackets(4, dpr.MaxPacket)
	in := append(make([]byte, vnet.Len), udpDatagram(100)...)
	out := []dpr.Packet{dprtest.Packet(udpDatagram(100), dpr.GSO{}), udpGSOPacket(3000, 1000)}
	buf := make([]byte, 70000)
	require.Zero(t, testing.AllocsPerRun(100, func() {
		unix.Write(far, in)
		q.Read(pkts)
		q.Write(out)
		unix.Read(far, buf)
		unix.Read(far, buf)
	}))
}

func TestReadReturnsWhatIsWaiting(t *testing.T) {
	q, far := fake(t)
	for i := range 5 {
		_, err := unix.Write(far, append(make([]byte, vnet.Len), udpDatagram(100+i)...))
		require.NoError(t, err)
	}
	pkts, next := dpr.NewPackets(3, dpr.MaxPacket), 100
	for _, want := range []int{3, 2} {
		n, err := q.Read(pkts)
		require.NoError(t, err)
		require.Equal(t, want, n)
		for _, p := range pkts[:n] {
			require.Equal(t, udpDatagram(next), p.Bytes())
			next++
		}
	}
}
