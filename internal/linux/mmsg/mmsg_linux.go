package mmsg

import (
	"encoding/binary"
	"net/netip"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

var native = binary.NativeEndian

// A Message is one datagram or frame, with its address and control messages.
type Message struct {
	hdr     *mmsghdr
	parts   [2]unix.Iovec
	name    unix.RawSockaddrInet6 // the longest of the addresses that are used
	control [8]uint64             // aligned for a cmsghdr
}

type mmsghdr struct {
	unix.Msghdr
	length uint32
}

// A Batch is a list of messages. Do not use it from two goroutines at once.
type Batch struct {
	hdrs []mmsghdr
	msgs []Message
	n    int

	// The state of Receive. A closure with it would be allocated in each call.
	tryReceive func(fd uintptr) bool
	received   int
	errno      unix.Errno
}

// NewBatch returns an empty batch with room for size messages.
func NewBatch(size int) *Batch {
	b := &Batch{hdrs: make([]mmsghdr, size), msgs: make([]Message, size)}
	for i := range b.msgs {
		b.msgs[i].hdr = &b.hdrs[i]
	}
	b.tryReceive = b.receiveWaiting
	return b
}

// Len returns the number of messages.
func (b *Batch) Len() int { return b.n }

// Full reports whether there is no room for another message.
func (b *Batch) Full() bool { return b.n == len(b.msgs) }

// Reset removes all messages.
func (b *Batch) Reset() { b.n = 0 }

// At returns a message by its index.
func (b *Batch) At(i int) *Message { return &b.msgs[i] }

// Add appends a message that consists of head and then body, and refers to both. Either may be
// empty. The batch must not be full.
func (b *Batch) Add(head, body []byte) *Message {
	m := &b.msgs[b.n]
	b.n++
	for i, part := range [...][]byte{head, body} {
		m.parts[i].Base = unsafe.SliceData(part)
		m.parts[i].SetLen(len(part))
	}
	*m.hdr = mmsghdr{Msghdr: unix.Msghdr{
		Name:    (*byte)(unsafe.Pointer(&m.name)),
		Iov:     &m.parts[0],
		Iovlen:  2,
		Control: (*byte)(unsafe.Pointer(&m.control)),
	}}
	return m
}

// Send sends the messages from an index on, without blocking, and returns how many it sent. If that
// is none, the error is that of the first.
func (b *Batch) Send(fd, from int) (int, error) {
	n, errno := rawSyscall(unix.SYS_SENDMMSG, uintptr(fd), b.hdrs[from:b.n])
	if errno != 0 {
		return 0, errno
	}
	return n, nil
}

// Receive waits for a message, and fills as many of the batch's as are waiting. There must be one.
// The error is a [unix.Errno] if it is the socket's, and not the connection's.
func (b *Batch) Receive(conn syscall.RawConn) (int, error) {
	b.resetLengths()
	if err := conn.Read(b.tryReceive); err != nil {
		return 0, err
	}
	return b.result()
}

// result returns the outcome of the last receiveWaiting.
func (b *Batch) result() (int, error) {
	if b.errno != 0 {
		return 0, b.errno
	}
	return b.received, nil
}

// resetLengths lets the kernel write addresses and control messages.
func (b *Batch) resetLengths() {
	for i := range b.msgs[:b.n] {
		m := &b.msgs[i]
		m.hdr.Namelen = unix.SizeofSockaddrInet6
		m.hdr.SetControllen(len(m.controlBytes()))
	}
}

func (b *Batch) receiveWaiting(fd uintptr) bool {
	b.received, b.errno = rawSyscall(unix.SYS_RECVMMSG, fd, b.hdrs[:b.n])
	return b.errno != unix.EAGAIN
}

// rawSyscall never blocks, so it does not tell Go's scheduler. That would wake a monitor, which hands the processor
// to another thread during each long batch.
func rawSyscall(trap, fd uintptr, hdrs []mmsghdr) (int, unix.Errno) {
	for {
		n, _, errno := unix.RawSyscall6(trap, fd, uintptr(unsafe.Pointer(&hdrs[0])), uintptr(len(hdrs)), unix.MSG_DONTWAIT, 0, 0)
		if errno != unix.EINTR {
			return int(n), errno
		}
	}
}

// Len returns how many bytes were received into the message.
func (m *Message) Len() int { return int(m.hdr.length) }

// SetAddr sets the destination for an IP socket of the address's family.
func (m *Message) SetAddr(to netip.AddrPort) {
	if to.Addr().Is4() {
		*(*unix.RawSockaddrInet4)(unsafe.Pointer(&m.name)) = unix.RawSockaddrInet4{
			Family: unix.AF_INET,
			Port:   NetOrder(to.Port()),
			Addr:   to.Addr().As4(),
		}
		m.hdr.Namelen = unix.SizeofSockaddrInet4
		return
	}
	m.name = unix.RawSockaddrInet6{Family: unix.AF_INET6, Port: NetOrder(to.Port()), Addr: to.Addr().As16()}
	m.hdr.Namelen = unix.SizeofSockaddrInet6
}

// SetLink sets the interface and the EtherType for a packet socket.
func (m *Message) SetLink(index int, etherType uint16) {
	*(*unix.RawSockaddrLinklayer)(unsafe.Pointer(&m.name)) = unix.RawSockaddrLinklayer{
		Family:   unix.AF_PACKET,
		Protocol: NetOrder(etherType),
		Ifindex:  int32(index),
	}
	m.hdr.Namelen = unix.SizeofSockaddrLinklayer
}

// Addr returns the sender of a message that an IP socket received.
func (m *Message) Addr() netip.Addr {
	if m.name.Family == unix.AF_INET {
		return netip.AddrFrom4((*unix.RawSockaddrInet4)(unsafe.Pointer(&m.name)).Addr)
	}
	return netip.AddrFrom16(m.name.Addr)
}

func (m *Message) controlBytes() []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(&m.control)), unsafe.Sizeof(m.control))
}

// AddControl appends a control message, and returns its data, which is zero. There is room for two
// integers or one in6_pktinfo.
func (m *Message) AddControl(level, kind int32, length int) []byte {
	at := int(m.hdr.Controllen)
	b := m.controlBytes()[at : at+unix.CmsgSpace(length)]
	clear(b)
	h := (*unix.Cmsghdr)(unsafe.Pointer(&b[0]))
	h.Level = level
	h.Type = kind
	h.SetLen(unix.CmsgLen(length))
	m.hdr.SetControllen(at + len(b))
	return b[unix.CmsgLen(0):unix.CmsgLen(length)]
}

// Control returns the value of a received control message that has one byte or an integer, or else 0.
func (m *Message) Control(level, kind int32) int {
	for b := m.controlBytes()[:m.hdr.Controllen]; len(b) >= unix.SizeofCmsghdr; {
		h := (*unix.Cmsghdr)(unsafe.Pointer(&b[0]))
		data := b[unix.CmsgLen(0):h.Len]
		switch wanted := h.Level == level && h.Type == kind; {
		case wanted && len(data) == 1:
			return int(data[0])
		case wanted && len(data) == 4:
			return int(native.Uint32(data))
		}
		b = b[min(len(b), unix.CmsgSpace(len(data))):]
	}
	return 0
}

// NetOrder converts a number to the byte order of the network.
func NetOrder(n uint16) uint16 { return native.Uint16([]byte{byte(n >> 8), byte(n)}) }

// bufferSize holds some dozen packets of 64 KiB, in bytes. The default holds three.
const bufferSize = 4 << 20

// EnlargeBuffers gives a socket room for batches: beyond the system's limit if the process has
// CAP_NET_ADMIN, and otherwise up to it.
func EnlargeBuffers(fd int) {
	for _, option := range [...]struct{ forced, limited int }{{unix.SO_RCVBUFFORCE, unix.SO_RCVBUF}, {unix.SO_SNDBUFFORCE, unix.SO_SNDBUF}} {
		if unix.SetsockoptInt(fd, unix.SOL_SOCKET, option.forced, bufferSize) != nil {
			_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, option.limited, bufferSize) // a small buffer works, too
		}
	}
}
