// Package pathmtu measures the path MTU to hosts that do not run carom. It pings them with long packets (ICMP echo),
// since routers that drop long packets may not report it (RFC 2923, section 2.1). With IPv6 the replies have to fit as
// well; with IPv4 they may be fragmented.
package pathmtu

import (
	"bytes"
	crand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
)

// sizes are the lengths to try, in bytes, besides the kernel's estimate: those of common links and tunnels, and the
// minimum of IPv6 and IPv4. Some hosts reply to only a few pings at once, so the long ones are sent first.
var sizes = []int{8900, 4352, 1500, 1492, 1480, 1460, 1440, 1420, 1400, 1350, 1300, 1280, 576}

const (
	// maxShortRounds is how many rounds must agree before packets get shorter, since pings get lost, too. A host that
	// never replies also gets that many rounds in quick succession.
	maxShortRounds = 3
	// pathTTL is how long a path is kept after the last call of MTU for it.
	pathTTL = time.Minute
)

// A Meter measures path MTUs. Several goroutines may call its methods at once, and none
// blocks.
type Meter struct {
	conns [2]*net.IPConn // IPv4 and IPv6; nil without IPv6
	id    uint16
	token [8]byte // replies must contain it, so that nobody else can fake them
	// The times between rounds of pings, until the result is clear and after that.
	fastInterval, slowInterval time.Duration

	mu    sync.Mutex
	paths map[netip.Addr]*path
}

type path struct {
	mtu          int // the measured value; 0 if it is unknown
	longestReply int // in this round, in bytes
	shortRounds  int // successive rounds without a reply of that length
	nextRound    time.Time
	lastUsed     time.Time
}

// Open opens the sockets of a Meter, in the network namespace of the calling thread. It needs CAP_NET_RAW.
func Open() (*Meter, error) {
	m := &Meter{paths: map[netip.Addr]*path{}, id: uint16(rand.Uint32()), fastInterval: 500 * time.Millisecond, slowInterval: 10 * time.Second}
	_, _ = crand.Read(m.token[:]) // cannot fail
	for i, network := range []string{"ip4:icmp", "ip6:ipv6-icmp"} {
		headers := []int{ipv4.HeaderLen, ipv6.HeaderLen}[i]
		conn, err := net.ListenPacket(network, "")
		if errors.Is(err, unix.EAFNOSUPPORT) {
			continue
		}
		if err == nil {
			m.conns[i] = conn.(*net.IPConn)
			err = setOptions(m.conns[i], i == 1)
		}
		if err != nil {
			return nil, fmt.Errorf("pathmtu: %w", errors.Join(err, m.Close()))
		}
		go m.readReplies(m.conns[i], headers)
	}
	return m, nil
}

// setOptions makes a socket send packets unfragmented, whatever path MTU the kernel has cached, and receive only echo
// replies.
func setOptions(conn *net.IPConn, is6 bool) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	var set error
	err = raw.Control(func(fd uintptr) {
		if is6 {
			set = unix.SetsockoptInt(int(fd), unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_PROBE)
			return
		}
		const icmpFilter = 1
		all := ^int(1 << ipv4.ICMPTypeEchoReply)
		set = errors.Join(
			unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE),
			unix.SetsockoptInt(int(fd), unix.SOL_RAW, icmpFilter, all),
		)
	})
	if is6 {
		var filter ipv6.ICMPFilter
		filter.SetAll(true)
		filter.Accept(ipv6.ICMPTypeEchoReply)
		err = errors.Join(err, ipv6.NewPacketConn(conn).SetICMPFilter(&filter))
	}
	return errors.Join(err, set)
}

// Close stops the measurements.
func (m *Meter) Close() error {
	var errs []error
	for _, conn := range m.conns {
		if conn != nil {
			errs = append(errs, conn.Close())
		}
	}
	return errors.Join(errs...)
}

// MTU returns the length in bytes of the longest packet that reaches a host, but at most limit, the kernel's estimate.
// For a new host, or one that replies to no pings, it returns limit. MTU itself sends the pings, so call it now and
// then.
func (m *Meter) MTU(to netip.Addr, limit int) int {
	to = to.Unmap()
	m.mu.Lock()
	defer m.mu.Unlock()
	now, p := time.Now(), m.paths[to]
	if p == nil {
		m.expirePaths(now)
		p = new(path)
		m.paths[to] = p
		m.ping(to, limit)
		p.nextRound = now.Add(m.fastInterval)
	}
	p.lastUsed = now
	if !now.Before(p.nextRound) {
		m.endRound(p, limit, now)
		m.ping(to, limit)
	}
	if p.mtu == 0 {
		return limit
	}
	return min(p.mtu, limit)
}

func (m *Meter) expirePaths(now time.Time) {
	for a, p := range m.paths {
		if now.Sub(p.lastUsed) > pathTTL {
			delete(m.paths, a)
		}
	}
}

// endRound evaluates a round of pings, the longest of which had limit bytes.
func (m *Meter) endRound(p *path, limit int, now time.Time) {
	expected := limit
	if p.mtu > 0 {
		expected = min(p.mtu, limit)
	}
	p.shortRounds++
	p.nextRound = now.Add(m.fastInterval)
	if p.longestReply >= expected || p.shortRounds == maxShortRounds {
		if p.longestReply > 0 {
			p.mtu = p.longestReply
		}
		p.shortRounds, p.nextRound = 0, now.Add(m.slowInterval)
	}
	p.longestReply = 0
}

// ping sends one ping of each size. Errors count as lost pings.
func (m *Meter) ping(to netip.Addr, limit int) {
	conn, kind, headers := m.conns[0], icmp.Type(ipv4.ICMPTypeEcho), ipv4.HeaderLen
	if to.Is6() {
		conn, kind, headers = m.conns[1], ipv6.ICMPTypeEchoRequest, ipv6.HeaderLen
	}
	if conn == nil {
		return
	}
	for _, size := range append([]int{limit}, sizes...) {
		if size > limit {
			continue
		}
		data := make([]byte, size-headers-echoHeader)
		copy(data, m.token[:])
		echo := icmp.Message{Type: kind, Body: &icmp.Echo{ID: int(m.id), Data: data}}
		if b, err := echo.Marshal(nil); err == nil {
			_, _ = conn.WriteTo(b, &net.IPAddr{IP: to.AsSlice()})
		}
	}
}

const echoHeader = 8

// readReplies records the replies until the socket is closed.
func (m *Meter) readReplies(conn *net.IPConn, headers int) {
	b := make([]byte, 1<<16)
	for {
		n, from, err := conn.ReadFromIP(b)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil || !bytes.HasPrefix(b[min(echoHeader, n):n], m.token[:]) {
			continue
		}
		addr, _ := netip.AddrFromSlice(from.IP)
		m.mu.Lock()
		if p := m.paths[addr.Unmap()]; p != nil {
			p.longestReply = max(p.longestReply, headers+n)
		}
		m.mu.Unlock()
	}
}
