package inspect

import (
	"fmt"
	"net"
	"os"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/datapath"
)

// listenAbstract returns a listener that admits only root and this process's user.
func listenAbstract(name string) (net.Listener, error) {
	ln, err := net.Listen("unix", name)
	if err != nil {
		return nil, err
	}
	return ownerListener{ln}, nil
}

// An ownerListener closes the connections of strangers at once, so that they take no place from others.
type ownerListener struct{ net.Listener }

func (l ownerListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if user := userAt(conn); mayInspect(user, os.Geteuid()) {
			return conn, nil
		}
		conn.Close()
	}
}

// nobody is the ID that the kernel reports for every user who is not mapped into this user namespace. So it
// identifies no one.
const nobody = 65534

func mayInspect(user, owner int) bool {
	isRoot := user == 0
	isOwner := user == owner && user != nobody
	return isRoot || isOwner
}

// userAt returns the user of the process at the other end of a Unix socket.
func userAt(conn net.Conn) int {
	user := nobody
	if raw, err := conn.(*net.UnixConn).SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // after an error the user stays unknown
			if cred, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
				user = int(cred.Uid)
			}
		})
	}
	return user
}

// CheckOwner returns an error unless the program behind a connection to an abstract socket will serve this process,
// and can be believed. Root believes another user only if that user owns the router's TUN, which takes privileges.
func CheckOwner(conn net.Conn) error {
	owner := userAt(conn)
	self := os.Geteuid()
	if !mayInspect(self, owner) {
		return fmt.Errorf("the socket %v belongs to user %d, and is closed to you: %w", conn.RemoteAddr(), owner, ErrNeedsRoot)
	}
	if owner == self {
		return nil
	}
	link, _ := netlink.LinkByName(datapath.TUNName) // nil if there is no router
	if tun, ok := link.(*netlink.Tuntap); !ok || int(tun.Owner) != owner {
		return fmt.Errorf("the socket %v belongs to user %d, who has no router here: %w", conn.RemoteAddr(), owner, ErrStranger)
	}
	return nil
}
