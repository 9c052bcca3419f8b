package raw

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/mmsg"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// batchSize is the most packets in one system call.
const batchSize = 64

// A Socket is a set of raw sockets. It implements [dpr.Device]: one goroutine reads while any
// number call the other methods. Bad packets and network errors are counted, not returned.
type Socket struct {
	count  counters
	closed chan struct{}
	in     *receiver // nil without Config.Interfaces

	mu     sync.Mutex // guards all fields below
	routes *routeCache
	out    *sender
}

type counters struct {
	sent, received, routed, lookups atomic.Uint64
	dropped                         [NumReasons]atomic.Uint64
}

// Open opens the sockets in the network namespace of the calling thread; any thread may use them.
// It needs CAP_NET_RAW there. On an error nothing is left behind.
func Open(cfg Config) (*Socket, error) {
	s := &Socket{closed: make(chan struct{})}
	if err := s.open(cfg); err != nil {
		s.Close()
		return nil, fmt.Errorf("raw: %w", err)
	}
	return s, nil
}

func (s *Socket) open(cfg Config) (err error) {
	if s.out, err = openSender(cfg.Mark, &s.count); err != nil {
		return err
	}
	if s.routes, err = openRouteCache(cfg, &s.count); err != nil {
		return err
	}
	for _, name := range cfg.Interfaces {
		if s.routes.kernel.getLink(0, name).index == 0 {
			return fmt.Errorf("Config.Interfaces: there is no interface %q in this network namespace", name)
		}
	}
	if len(cfg.Interfaces) > 0 {
		s.in, err = openReceiver(cfg.Interfaces, &s.count)
	}
	return err
}

// openSocket opens a raw socket with large buffers. If it is a packet socket, its frames have a
// virtio_net_hdr. After an error the descriptor is -1.
func openSocket(family, protocol int, mark uint32) (int, error) {
	fd, err := unix.Socket(family, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)
	switch {
	case errors.Is(err, unix.EPERM):
		return -1, fmt.Errorf("open a socket: %w: run as root or with CAP_NET_RAW", err)
	case errors.Is(err, unix.EAFNOSUPPORT) && family == unix.AF_PACKET:
		return -1, fmt.Errorf("open a packet socket: %w: load the kernel's module (modprobe af_packet), and let the service use AF_PACKET", err)
	case err != nil:
		return -1, fmt.Errorf("open a socket: %w", err)
	}
	if err := setOptions(fd, family, mark); err != nil {
		unix.Close(fd)
		return -1, err
	}
	return fd, nil
}

func setOptions(fd, family int, mark uint32) error {
	mmsg.EnlargeBuffers(fd)
	if mark != 0 {
		if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_MARK, int(mark)); err != nil {
			return fmt.Errorf("Config.Mark: %w: run as root or with CAP_NET_ADMIN", err)
		}
	}
	// Like the packet socket, the IP sockets send all that fits the interface. By default they would believe ICMP errors
	// about the path, which anybody can forge.
	switch family {
	case unix.AF_PACKET:
		return os.NewSyscallError("PACKET_VNET_HDR", unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1))
	case unix.AF_INET:
		return os.NewSyscallError("IP_MTU_DISCOVER", unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE))
	}
	return errors.Join(
		os.NewSyscallError("IPV6_MTU_DISCOVER", unix.SetsockoptInt(fd, unix.SOL_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_PROBE)),
		// The source may be an address that only a local route makes this host's.
		os.NewSyscallError("IPV6_FREEBIND", unix.SetsockoptInt(fd, unix.SOL_IPV6, unix.IPV6_FREEBIND, 1)),
	)
}

// SetPeers replaces all peers at once. It uses their ID, Node and Addrs. A peer's MAC address is that of the first of
// its Node and Addrs that is on an Ethernet with this host, preferably of the packet's family. For a peer with ID 0,
// packets are received but none are sent.
func (s *Socket) SetPeers(peers []dpr.Peer) error {
	addrs := make(map[dpr.PeerID][]netip.Addr, len(peers))
	for _, p := range peers {
		if p.ID == 0 {
			continue
		}
		if _, taken := addrs[p.ID]; taken {
			return fmt.Errorf("raw: SetPeers: two peers have the ID %d", p.ID)
		}
		addrs[p.ID] = nil
		for _, a := range slices.Concat([]netip.Addr{p.Node.Addr()}, p.Addrs) {
			if a.IsValid() && !subnet.Is(a) {
				addrs[p.ID] = append(addrs[p.ID], a.Unmap())
			}
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isClosed() {
		return fmt.Errorf("raw: SetPeers: %w", os.ErrClosed)
	}
	if s.in != nil {
		if err := s.in.setPeers(peers, s.routes.kernel); err != nil {
			return fmt.Errorf("raw: SetPeers: %w", err)
		}
	}
	s.routes.setPeers(addrs, time.Now())
	return nil
}

// LinkMTU returns the length of the longest packet, in bytes, that Write sends to a peer's MAC
// address. It returns 0 if the peer is unknown, or not on an Ethernet with this host.
func (s *Socket) LinkMTU(peer dpr.PeerID) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isClosed() {
		return 0
	}
	s.routes.setTime(time.Now())
	path, _ := s.routes.pathToPeer(peer, false)
	return path.link.mtu
}

// Write sends each packet whose Verdict is ToPeer to its Peer's MAC address, with any padding that
// follows the IP packet, and all others towards their destinations. It needs no headroom, and does not
// wait for room in a queue. Packets longer than the interface's MTU are fragmented if IPv4 allows it. The only
// error matches os.ErrClosed.
func (s *Socket) Write(pkts []dpr.Packet) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isClosed() {
		return 0, fmt.Errorf("raw: write: %w", os.ErrClosed)
	}
	before := s.count.sent.Load()
	s.routes.setTime(time.Now())
	for i := range pkts {
		if path, why := s.routes.pathOf(&pkts[i]); why == OK {
			s.out.send(&pkts[i], &path)
		} else {
			s.count.dropped[why].Add(1)
		}
	}
	s.out.flush()
	return int(s.count.sent.Load() - before), nil
}

// Read waits for IP packets that arrive on Config.Interfaces for this host's MAC address and one of the peers' Addrs,
// and returns as many as are waiting. Their Peer is the address's owner, and their Mode is L2. Buffers made for
// [dpr.MaxPacket] bytes hold every packet; longer ones are dropped and counted. After Close the error matches
// os.ErrClosed.
//
// The packets are copies. The kernel drops the originals, unless it forwards packets: then a firewall or a route must
// drop them.
func (s *Socket) Read(pkts []dpr.Packet) (n int, err error) {
	if s.in == nil {
		<-s.closed
	} else if n, err = s.in.read(pkts); err == nil {
		return n, nil
	}
	if s.isClosed() {
		err = os.ErrClosed
	}
	return 0, fmt.Errorf("raw: read: %w", err)
}

func (s *Socket) isClosed() bool {
	select {
	case <-s.closed:
		return true
	default:
		return false
	}
}

// Close closes the sockets and unblocks a pending Read. It may be called more than once.
func (s *Socket) Close() (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isClosed() {
		return nil
	}
	close(s.closed)
	if s.in != nil {
		err = s.in.file.Close()
	}
	if s.routes != nil {
		err = cmp.Or(err, unix.Close(s.routes.kernel.fd))
	}
	if s.out != nil {
		s.out.close()
	}
	return err
}

// Stats returns the counters.
func (s *Socket) Stats() Stats {
	c := &s.count
	stats := Stats{Sent: c.sent.Load(), Received: c.received.Load(), Routed: c.routed.Load(), Lookups: c.lookups.Load()}
	for i := range c.dropped {
		stats.Dropped[i] = c.dropped[i].Load()
	}
	return stats
}
