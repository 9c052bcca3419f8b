package mmsg

import (
	"net"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A Socket is a descriptor that Go's poller does not know. The poller wakes a thread for each datagram of a socket
// that it knows, whether or not anybody reads, and that costs far more than the datagram does.
//
// Its methods neither block nor allocate, and may be called concurrently. After Close their error is net.ErrClosed.
type Socket struct {
	mu sync.RWMutex // keeps fd open
	fd int          // -1 when closed
}

// NewSocket takes ownership of a descriptor.
func NewSocket(fd int) *Socket { return &Socket{fd: fd} }

// control calls f with the descriptor, and returns its error.
func (s *Socket) control(f func(fd int) error) error {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.fd < 0 {
		return net.ErrClosed
	}
	return f(s.fd)
}

// Receive fills as many of a batch's messages as are waiting. If none is, the error is unix.EAGAIN.
func (s *Socket) Receive(b *Batch) (n int, err error) {
	err = s.control(func(fd int) error {
		b.resetLengths()
		b.receiveWaiting(uintptr(fd))
		n, err = b.result()
		return err
	})
	return n, err
}

// Send is [Batch.Send] for all of a batch's messages.
func (s *Socket) Send(b *Batch) (n int, err error) {
	err = s.control(func(fd int) error {
		n, err = b.Send(fd, 0)
		return err
	})
	return n, err
}

// Drops returns how many datagrams the socket has dropped, or 0 if that is unknown.
func (s *Socket) Drops() uint32 { return s.memInfo()[unix.SK_MEMINFO_DROPS] }

// memInfo returns the kernel's counters of the socket's memory. They are zero if the socket is closed.
func (s *Socket) memInfo() (info [unix.SK_MEMINFO_VARS]uint32) {
	length := uint32(unsafe.Sizeof(info))
	_ = s.control(func(fd int) error {
		_, _, _ = unix.RawSyscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_SOCKET, unix.SO_MEMINFO, uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&length)), 0)
		return nil
	})
	return info
}

// Close closes the descriptor.
func (s *Socket) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	fd := s.fd
	if fd < 0 {
		return net.ErrClosed
	}
	s.fd = -1
	return unix.Close(fd)
}
