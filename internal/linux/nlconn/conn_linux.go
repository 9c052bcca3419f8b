package nlconn

import (
	"cmp"
	"errors"
	"os"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/rawsyscall"
)

// MaxDatagram is more than the kernel puts into one datagram.
const MaxDatagram = 64 << 10

// A Conn is a netlink socket for one goroutine at a time. It never waits: the kernel has responded when the write
// returns, and makes the next part of a dump while the last is read.
type Conn struct {
	// FD is the descriptor, or -1 after Close.
	FD int
	// Seq is the sequence number of the next request.
	Seq uint32

	protocol  int
	in, out   []byte
	hasModule bool // the latest lookup has shown that the kernel need not wait for modprobe
}

// Dial opens a socket in the network namespace of the calling thread.
func Dial(protocol int) (*Conn, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)
	if err != nil {
		return nil, os.NewSyscallError("netlink socket", err)
	}
	return &Conn{FD: fd, protocol: protocol}, nil
}

// Close closes the socket. Further calls do nothing, since the descriptor's number may belong to another file by then.
func (c *Conn) Close() error {
	fd := c.FD
	if fd == -1 {
		return nil
	}
	c.FD = -1
	return unix.Close(fd)
}

// A Mode says what kind of requests an exchange has.
type Mode uint8

const (
	// Slow requests may take a while, or wait for another program's. Each gets one response, or a dump.
	Slow Mode = iota
	// Lookup is like Slow, for requests that read one entry or a table of a small fixed size, and wait for no lock.
	Lookup
	// Silent requests are changes that get no response if they succeed.
	Silent
)

// ErrEnough is what a handler returns to leave the rest of a long dump unread. The Conn must then be closed.
var ErrEnough = errors.New("netlink: enough of the dump was read")

// Exchange sends requests in one datagram. It passes each response to handle, with the index of its request, and returns
// the first error, after which it calls handle no more. It is for handle to check [Message.Err]. The body of a response
// is valid until the next one. If a response is missing, the error wraps EAGAIN.
func (c *Conn) Exchange(requests []Message, mode Mode, handle func(i int, m Message) error) error {
	read := unix.Read
	write := unix.Write
	switch {
	case mode != Lookup && c.protocol == unix.NETLINK_ROUTE:
		write = send
	case mode == Lookup && c.hasModule:
		read = rawsyscall.Read
		write = rawsyscall.Write
	}
	firstSeq := c.Seq
	if _, err := write(c.FD, c.encode(requests)); err != nil {
		return os.NewSyscallError("write", err)
	}
	if c.in == nil {
		c.in = make([]byte, MaxDatagram)
	}
	// The reading goes on after a failure, since the kernel starts no dump before the previous one has been read.
	var failure error
	for unanswered := len(requests); unanswered > 0 && failure != ErrEnough; {
		n, err := read(c.FD, c.in)
		switch {
		case err == unix.EAGAIN && mode == Silent:
			return failure
		case err == unix.ENOBUFS:
			continue // The responses before the overflow are still there, and with them the first error.
		case err != nil:
			return cmp.Or(failure, os.NewSyscallError("read", err))
		}
		for m, err := range Messages(c.in[:n]) {
			if err != nil {
				failure = cmp.Or(failure, err)
				break
			}
			i := m.Seq - firstSeq
			if i >= uint32(len(requests)) {
				continue // An earlier exchange has left it behind.
			}
			if m.IsEnd() || !requests[i].isDump() {
				unanswered--
			}
			if failure == nil {
				failure = handle(int(i), m)
			}
		}
	}
	if mode == Lookup {
		c.hasModule = failure != unix.EINVAL // Netfilter responds with that if modprobe has failed.
	}
	return failure
}

// send is like unix.Write, but lab.Injections can make it fail, as it can the routing requests of package netlink.
func send(fd int, b []byte) (int, error) { return len(b), unix.Send(fd, b, 0) }

// encode numbers the requests, and returns their datagram. For a large one it enlarges the socket's buffer.
func (c *Conn) encode(requests []Message) []byte {
	b := c.out[:0]
	for _, m := range requests {
		b = native.AppendUint32(b, uint32(unix.NLMSG_HDRLEN+len(m.Body)))
		b = native.AppendUint16(b, m.Kind)
		b = native.AppendUint16(b, m.Flags|unix.NLM_F_REQUEST)
		b = native.AppendUint32(b, c.Seq)
		b = native.AppendUint32(b, 0) // the kernel knows the sender
		b = append(b, m.Body...)
		c.Seq++
	}
	if len(b) <= MaxDatagram {
		c.out = b // Larger ones are too rare to keep their memory.
	} else if err := unix.SetsockoptInt(c.FD, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, len(b)); err != nil {
		_ = unix.SetsockoptInt(c.FD, unix.SOL_SOCKET, unix.SO_SNDBUF, len(b)) // if that is too little, the write says so
	}
	return b
}

// Get returns the body of the only response to a request. It is valid until the next exchange.
func (c *Conn) Get(request Message, mode Mode) (body []byte, err error) {
	err = c.Exchange([]Message{request}, mode, func(_ int, m Message) error {
		body = m.Body
		return m.Err()
	})
	if err != nil {
		return nil, err
	}
	return body, nil
}
