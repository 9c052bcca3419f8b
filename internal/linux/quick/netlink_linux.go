package quick

import "golang.org/x/sys/unix"

// A Netlink makes the system calls for one netlink socket, which must not block, and chooses which of them are quick.
// The zero Netlink is ready. Only one goroutine may use it at a time.
type Netlink struct {
	hasLookedUp bool
	isQuick     bool // for the latest request and its responses
}

// Send is like unix.Write. isLookup says that the request only reads one entry, or a table of a small fixed size.
// The kernel answers such a request at once. A change or a long listing may take a while, or wait for another program's.
func (n *Netlink) Send(fd int, request []byte, isLookup bool) (err error) {
	n.isQuick = isLookup && n.hasLookedUp // The first lookup may wait until the kernel has loaded a module.
	n.hasLookedUp = n.hasLookedUp || isLookup
	if n.isQuick {
		_, err = call(unix.SYS_WRITE, fd, request)
	} else {
		_, err = unix.Write(fd, request)
	}
	return err
}

// Receive is like unix.Read. It reads a response to the latest request.
func (n *Netlink) Receive(fd int, b []byte) (int, error) {
	if n.isQuick {
		return Read(fd, b)
	}
	return unix.Read(fd, b)
}
