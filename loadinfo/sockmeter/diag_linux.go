package sockmeter

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// States of TCP sockets, as bits of a dump's filter (include/net/tcp_states.h).
const (
	stateEstablished = 1 << 1
	stateClose       = 1 << 7 // for UDP: not connected to one client
	stateListen      = 1 << 10
)

// Protocols of a dump.
const (
	protoTCP = unix.IPPROTO_TCP
	protoUDP = unix.IPPROTO_UDP
)

// Sizes and offsets of the kernel's messages, in bytes (linux/inet_diag.h,
// linux/netlink.h, linux/rtnetlink.h).
const (
	sizeofReq      = 56 // inet_diag_req_v2
	sizeofMsg      = 72 // inet_diag_msg
	offSport       = 4  // in inet_diag_msg
	offSrc         = 8
	offReqSport    = 8  // in inet_diag_req_v2
	attrV6Only     = 11 // INET_DIAG_SKV6ONLY
	sockDiagFamily = 20 // SOCK_DIAG_BY_FAMILY
)

// diagBuffer is the size of a receive buffer: the kernel puts at most 32 KiB of a dump into
// one message.
const diagBuffer = 32 << 10

// diagTimeout limits the wait for the kernel. The kernel answers during the request, so the
// timeout only matters if an answer was lost.
const diagTimeout = 5 * time.Second

// A socket is an entry of a dump.
type socket struct {
	local  netip.Addr
	port   uint16
	v6only bool
}

// accepts reports whether a listening socket accepts connections to addr.
func (s socket) accepts(addr netip.Addr) bool {
	addr = addr.Unmap()
	switch {
	case !addr.IsValid():
		return true
	case !s.local.IsUnspecified():
		return s.local == addr.WithZone("")
	case addr.Is4():
		return !s.v6only
	}
	return s.local.Is6()
}

// A diag lists the TCP sockets of the network namespace in which it was opened. It is not
// safe for concurrent use.
type diag struct {
	fd  int
	seq uint32
	buf []byte
}

func openDiag() (*diag, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return nil, fmt.Errorf("sockmeter: netlink sock_diag socket: %w", err)
	}
	tv := unix.NsecToTimeval(diagTimeout.Nanoseconds())
	if err := unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &tv); err != nil {
		unix.Close(fd)
		return nil, os.NewSyscallError("setsockopt SO_RCVTIMEO", err)
	}
	return &diag{fd: fd, buf: make([]byte, diagBuffer)}, nil
}

// close closes the socket. It may be called more than once. The descriptor's number may
// belong to another file by then, so only the first call closes it.
func (d *diag) close() error {
	fd := d.fd
	if fd == -1 {
		return nil
	}
	d.fd = -1
	return unix.Close(fd)
}

// netns returns the cookie of the socket's network namespace.
func (d *diag) netns() (uint64, error) {
	cookie, err := unix.GetsockoptUint64(d.fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
	if err != nil {
		return 0, fmt.Errorf("sockmeter: network namespace cookie (Linux 5.14): %w", err)
	}
	return cookie, nil
}

// dump calls visit for each socket of the protocol in one of the states, whose local port
// is port; 0 means any port. It includes IPv6 sockets that carry IPv4.
func (d *diag) dump(protocol uint8, states uint32, port uint16, visit func(socket)) error {
	for _, family := range [...]uint8{unix.AF_INET, unix.AF_INET6} {
		if err := d.dumpFamily(protocol, family, states, port, visit); err != nil {
			return fmt.Errorf("sockmeter: sock_diag dump: %w", err)
		}
	}
	return nil
}

func (d *diag) dumpFamily(protocol, family uint8, states uint32, port uint16, visit func(socket)) error {
	d.seq++
	req := request(d.seq, protocol, family, states, port)
	if err := unix.Sendto(d.fd, req, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	for {
		n, _, err := unix.Recvfrom(d.fd, d.buf, unix.MSG_TRUNC)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return err
		case n > len(d.buf):
			return fmt.Errorf("message of %d bytes", n)
		}
		done, err := parse(d.buf[:n], d.seq, visit)
		// ENOENT: the kernel was built without this family, or cannot list UDP sockets.
		if done || errors.Is(err, unix.ENOENT) && protocol == protoTCP {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// request builds a dump request.
func request(seq uint32, protocol, family uint8, states uint32, port uint16) []byte {
	b := make([]byte, unix.SizeofNlMsghdr+sizeofReq)
	binary.NativeEndian.PutUint32(b[0:], uint32(len(b)))
	binary.NativeEndian.PutUint16(b[4:], sockDiagFamily)
	binary.NativeEndian.PutUint16(b[6:], unix.NLM_F_REQUEST|unix.NLM_F_DUMP)
	binary.NativeEndian.PutUint32(b[8:], seq)
	r := b[unix.SizeofNlMsghdr:]
	r[0], r[1] = family, protocol
	binary.NativeEndian.PutUint32(r[4:], states)
	binary.BigEndian.PutUint16(r[offReqSport:], port)
	return b
}

var errShort = errors.New("truncated netlink message")

// parse visits the sockets in one datagram of a dump, and reports whether the dump is
// complete. It skips messages of other dumps.
func parse(b []byte, seq uint32, visit func(socket)) (done bool, err error) {
	for len(b) >= unix.SizeofNlMsghdr {
		length := int(binary.NativeEndian.Uint32(b))
		if length < unix.SizeofNlMsghdr || length > len(b) {
			return false, errShort
		}
		body := b[unix.SizeofNlMsghdr:length]
		kind := binary.NativeEndian.Uint16(b[4:])
		mine := binary.NativeEndian.Uint32(b[8:]) == seq
		b = b[min(align4(length), len(b)):]
		switch {
		case !mine:
		case kind == unix.NLMSG_DONE && len(body) == 0:
			return true, nil
		case kind == unix.NLMSG_DONE, kind == unix.NLMSG_ERROR: // the end of a dump has an error code, too
			err := parseError(body)
			return err == nil, err
		case kind == sockDiagFamily:
			s, ok := parseSocket(body)
			if !ok {
				return false, errShort
			}
			visit(s)
		}
	}
	return false, nil
}

// parseError reads an error code, which may mean success.
func parseError(body []byte) error {
	if len(body) < 4 {
		return errShort
	}
	if errno := unix.Errno(-int32(binary.NativeEndian.Uint32(body))); errno != 0 {
		return errno
	}
	return nil
}

// parseSocket parses an inet_diag_msg and the one attribute that matters.
func parseSocket(b []byte) (s socket, ok bool) {
	if len(b) < sizeofMsg {
		return s, false
	}
	s.port = binary.BigEndian.Uint16(b[offSport:])
	if b[0] == unix.AF_INET {
		s.local = netip.AddrFrom4([4]byte(b[offSrc:]))
	} else {
		s.local = netip.AddrFrom16([16]byte(b[offSrc:])).Unmap()
	}
	for b = b[sizeofMsg:]; len(b) >= unix.SizeofNlAttr; {
		length := int(binary.NativeEndian.Uint16(b))
		if length < unix.SizeofNlAttr || length > len(b) {
			return s, false
		}
		if binary.NativeEndian.Uint16(b[2:]) == attrV6Only && length > unix.SizeofNlAttr {
			s.v6only = b[unix.SizeofNlAttr] != 0
		}
		b = b[min(align4(length), len(b)):]
	}
	return s, true
}

// align4 rounds up to the alignment of netlink messages and attributes.
func align4(n int) int { return (n + 3) &^ 3 }
