package nlconn

import (
	"errors"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/syserr"
)

// A Client makes requests whose responses are kept. Any goroutines may use it at once, on any thread.
type Client struct {
	// Port is the Sender of the events that the client's changes cause.
	Port uint32

	mu   sync.Mutex
	conn *Conn // nil only in ThreadRoute
}

// ThreadRoute opens a socket for each routing request, in the network namespace of the calling thread.
var ThreadRoute = new(Client)

// Open opens a client in the network namespace of the calling thread.
func Open(protocol int) (*Client, error) {
	conn, err := Dial(protocol)
	if err != nil {
		return nil, err
	}
	err = errors.Join(
		unix.Bind(conn.FD, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}),
		unix.SetsockoptInt(conn.FD, unix.SOL_NETLINK, unix.NETLINK_CAP_ACK, 1),
	)
	name, nameErr := unix.Getsockname(conn.FD)
	if err := errors.Join(err, nameErr); err != nil {
		conn.Close()
		return nil, err
	}
	return &Client{Port: name.(*unix.SockaddrNetlink).Pid, conn: conn}, nil
}

// Close closes the socket. It also takes nil and ThreadRoute.
func (c *Client) Close() {
	if c != nil && c != ThreadRoute {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.conn.Close()
	}
}

// Exchange is [Conn.Exchange]. handle must not use the client.
func (c *Client) Exchange(requests []Message, mode Mode, handle func(i int, m Message) error) error {
	if c != ThreadRoute {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.conn.Exchange(requests, mode, handle)
	}
	conn, err := Dial(unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Exchange(requests, mode, handle)
}

// Change sends requests whose only responses are errors, and returns the first of these.
func (c *Client) Change(requests ...Message) error {
	return c.Exchange(requests, Silent, func(_ int, m Message) error { return m.Err() })
}

// Do is Change for one request, whose body consists of the parts.
func (c *Client) Do(kind, flags uint16, parts ...[]byte) error {
	return c.Change(Message{Kind: kind, Flags: flags, Body: slices.Concat(parts...)})
}

// Get returns the body of the only response to a request.
func (c *Client) Get(kind uint16, parts ...[]byte) (body []byte, err error) {
	err = c.Exchange([]Message{{Kind: kind, Body: slices.Concat(parts...)}}, Slow, func(_ int, m Message) error {
		body = slices.Clone(m.Body)
		return m.Err()
	})
	return body, err
}

// Dump returns the bodies of a listing. What does not exist has an empty one. If the listed things keep changing, Dump
// returns its last listing with EINTR.
func (c *Client) Dump(mode Mode, kind uint16, parts ...[]byte) ([][]byte, error) {
	request := Message{Kind: kind, Flags: unix.NLM_F_DUMP, Body: slices.Concat(parts...)}
	return RetryDump(func() (all [][]byte, err error) {
		var interruption error
		err = c.Exchange([]Message{request}, mode, func(_ int, m Message) error {
			if !m.IsEnd() {
				all = append(all, slices.Clone(m.Body))
			}
			if err := m.Err(); err != unix.EINTR {
				return err
			}
			interruption = unix.EINTR
			return nil
		})
		if err == nil {
			return all, interruption
		}
		return all, syserr.Ignore(err, unix.ENOENT, unix.ENODEV)
	})
}

// RetryDump repeats a listing that was inconsistent because something changed during it. It also serves the listings of
// package netlink, whose ErrDumpInterrupted is an EINTR.
func RetryDump[T any](list func() ([]T, error)) (all []T, err error) {
	const tries = 10 // the first succeeds unless the listed things keep changing
	for range tries {
		all, err = list()
		if !errors.Is(err, unix.EINTR) {
			break
		}
	}
	return all, err
}

// A Listener is a socket that waits for events.
type Listener struct {
	fd   int
	file *os.File // owns fd
}

// Listen opens a listener in the network namespace of the calling thread. It gets no events before Join.
func Listen(protocol int) (*Listener, error) {
	c, err := Open(protocol)
	if err != nil {
		return nil, err
	}
	return &Listener{fd: c.conn.FD, file: os.NewFile(uintptr(c.conn.FD), "netlink")}, nil
}

// Join subscribes to the events of a group.
func (l *Listener) Join(group int) error {
	return unix.SetsockoptInt(l.fd, unix.SOL_NETLINK, unix.NETLINK_ADD_MEMBERSHIP, group)
}

// Read passes on events until Stop or Close is called. If events were lost, it calls missed after the older ones.
func (l *Listener) Read(each func(Message), missed func()) {
	socket, err := l.file.SyscallConn()
	if err != nil {
		return
	}
	buf := make([]byte, MaxDatagram)
	var n int
	// The kernel reports an overflow ahead of the older events, and drops all newer ones until the queue is empty.
	var hasOverflowed bool
	read := func(fd uintptr) (isDone bool) {
		n, err = unix.Read(int(fd), buf)
		return err != unix.EAGAIN || hasOverflowed
	}
	for socket.Read(read) == nil {
		switch err {
		case nil:
			for m, err := range Messages(buf[:n]) {
				if err != nil {
					missed()
					break
				}
				each(m)
			}
		case unix.ENOBUFS:
			if hasOverflowed { // The queue has been empty since the last overflow, although no read has found it so.
				missed()
			}
			hasOverflowed = true
		case unix.EAGAIN:
			hasOverflowed = false
			missed()
		default:
			return
		}
	}
}

// Stop ends Read for good.
func (l *Listener) Stop() {
	_ = l.file.SetReadDeadline(time.Unix(1, 0)) // fails if it is closed, which ends Read, too
}

// Close closes the socket. It also takes nil.
func (l *Listener) Close() {
	if l != nil {
		l.file.Close()
	}
}
