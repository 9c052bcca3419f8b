package gue

import (
	"errors"
	"net/netip"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/mmsg"
)

// A rawSideSocket is the sideSocket of Linux. Its datagrams wake no thread.
type rawSideSocket struct {
	socket *mmsg.Socket

	inMu  sync.Mutex
	in    *mmsg.Batch
	bufs  [receiveBatch][headerLen + maxControl]byte
	drops uint32

	outMu sync.Mutex
	out   *mmsg.Batch
}

// steering gives deferrable control messages to the second socket of a port, and all else to the first.
var steering = []unix.SockFilter{
	{Code: unix.BPF_LD | unix.BPF_B | unix.BPF_ABS, K: 0},
	{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: controlFirstByte, Jf: 3},
	{Code: unix.BPF_LD | unix.BPF_B | unix.BPF_ABS, K: modeOffset},
	{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: deferrable, Jf: 1},
	{Code: unix.BPF_RET | unix.BPF_K, K: 1}, // both bytes match: the second socket
	{Code: unix.BPF_RET | unix.BPF_K, K: 0}, // either comparison has failed: the first socket
}

// openSideSocket returns nil if the system cannot share the port.
func openSideSocket(conn Conn, gro bool) sideSocket {
	udp, ok := conn.(syscall.Conn)
	if !ok {
		return nil
	}
	raw, err := udp.SyscallConn()
	if err != nil {
		return nil
	}
	var fd int
	controlErr := raw.Control(func(first uintptr) { fd, err = sharePort(int(first), gro) })
	if controlErr != nil || err != nil {
		return nil
	}
	s := &rawSideSocket{socket: mmsg.NewSocket(fd), in: mmsg.NewBatch(receiveBatch), out: mmsg.NewBatch(sendBatch)}
	for i := range s.bufs {
		s.in.Add(nil, s.bufs[i][:])
	}
	return s
}

// sharePort opens a second socket at the address of the first. The first was bound without SO_REUSEPORT, so that it
// could not join another program's sockets.
func sharePort(first int, gro bool) (fd int, err error) {
	addr, err := unix.Getsockname(first)
	if err != nil {
		return 0, err
	}
	family := unix.AF_INET6
	if _, is4 := addr.(*unix.SockaddrInet4); is4 {
		family = unix.AF_INET
	}
	fd, err = unix.Socket(family, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	// Control messages go without a checksum, since GRO never joins such datagrams. A packet that was joined to a
	// control message would get to the wrong socket. Errors are ignored, since some options are for the other family.
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_NO_CHECK, 1)
	_ = unix.SetsockoptInt(fd, unix.SOL_UDP, unix.UDP_NO_CHECK6_TX, 1)
	_ = unix.SetsockoptInt(fd, unix.SOL_UDP, unix.UDP_NO_CHECK6_RX, 1)
	if gro { // the kernel may look at either socket's option, so both must have it
		_ = unix.SetsockoptInt(fd, unix.SOL_UDP, unix.UDP_GRO, 1)
	}
	if mark, _ := unix.GetsockoptInt(first, unix.SOL_SOCKET, unix.SO_MARK); mark != 0 { // firewalls may know the tunnel by it
		err = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_MARK, mark)
	}
	program := unix.SockFprog{Len: uint16(len(steering)), Filter: &steering[0]}
	err = errors.Join(
		err,
		unix.SetsockoptInt(first, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
		unix.Bind(fd, addr),
		unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_REUSEPORT_CBPF, &program),
	)
	if err != nil {
		return 0, errors.Join(err, unix.Close(fd), unix.SetsockoptInt(first, unix.SOL_SOCKET, unix.SO_REUSEPORT, 0))
	}
	return fd, nil
}

// maxPolled keeps a flood from holding up the caller. It is more than the socket's buffer holds by default.
const maxPolled = 512

func (s *rawSideSocket) poll(handle func([]byte, netip.Addr)) (complete bool) {
	if !s.inMu.TryLock() {
		return true // another goroutine is polling
	}
	defer s.inMu.Unlock()
	total := 0
	for {
		if total >= maxPolled {
			return false
		}
		n, _ := s.socket.Receive(s.in) // after an error n is 0
		for i := range n {
			m := s.in.At(i)
			handle(s.bufs[i][:m.Len()], m.Addr())
		}
		total += n
		if n < receiveBatch {
			break
		}
	}
	if total < receiveBatch { // the buffer was far from full
		return true
	}
	before := s.drops
	s.drops = s.socket.Drops()
	return s.drops == before
}

func (s *rawSideSocket) send(msgs []bundle) (sent int) {
	s.outMu.Lock()
	defer s.outMu.Unlock()
	for len(msgs) > 0 {
		s.out.Reset()
		for _, m := range msgs[:min(len(msgs), sendBatch)] {
			s.out.Add(nil, m.b).SetAddr(m.addr)
		}
		n, _ := s.socket.Send(s.out)
		sent += n
		msgs = msgs[max(n, 1):] // a message that fails is skipped, so that it does not hold up the others
	}
	return sent
}

func (s *rawSideSocket) close() { _ = s.socket.Close() }
