package conntrack

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A Socket looks up connections in the network namespace in which it was opened. It is safe
// for concurrent use.
type Socket struct {
	handle nl.SocketHandle
	count  *os.File // belongs to that namespace; nil if the kernel's module was not loaded at first
}

const countFile = "/proc/sys/net/netfilter/nf_conntrack_count"

// Open opens a socket. The kernel's module may be loaded later, as when Docker starts after the router.
func Open() (*Socket, error) {
	s, err := nl.Subscribe(unix.NETLINK_NETFILTER)
	if err != nil {
		return nil, fmt.Errorf("conntrack: %w", err)
	}
	count, err := os.Open(countFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.Close()
		return nil, fmt.Errorf("conntrack: %w", err)
	}
	return &Socket{nl.SocketHandle{Socket: s}, count}, nil
}

// Close closes the socket.
func (s *Socket) Close() error {
	s.handle.Close()
	if s.count == nil {
		return nil
	}
	return s.count.Close()
}

// Any reports whether any connection may be tracked. The kernel tracks connections only if a
// firewall rule needs it.
func (s *Socket) Any() bool {
	if s.count == nil {
		_, err := os.Stat(countFile) // its number would be that of this thread's namespace
		return err == nil
	}
	var b [1]byte
	_, _ = s.count.ReadAt(b[:], 0) // if that fails, there may be some
	return b[0] != '0'
}

// The states of an open tracked TCP connection, as in the kernel's nf_conntrack_tcp.h: from
// established to waiting for the last ACK.
const established, lastACK = 3, 6

// statusDNAT is the status bit of connections whose destination was translated.
const statusDNAT = 1 << 5

// Translated reports whether a client has an open TCP connection to an address of this host
// that leads elsewhere, as connections to published ports of containers do.
func (s *Socket) Translated(client, dialled netip.AddrPort) (bool, error) {
	family := byte(unix.AF_INET6)
	if dialled.Addr().Unmap().Is4() {
		family = unix.AF_INET
	}
	// The kernel marks its only answer as part of several, so the request must ask for an
	// end marker.
	req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_GET, unix.NLM_F_ACK)
	req.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: &s.handle}
	req.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})
	req.AddData(tuple(client, dialled))
	return parseAnswer(req.Execute(unix.NETLINK_NETFILTER, 0))
}

// parseAnswer turns the kernel's answer into the result of Translated.
func parseAnswer(msgs [][]byte, err error) (bool, error) {
	if errors.Is(err, unix.ENOENT) {
		return false, nil
	}
	if err != nil || len(msgs) == 0 || len(msgs[0]) < nl.SizeofNfgenmsg {
		return false, fmt.Errorf("conntrack: %w", cmp.Or(err, errShort))
	}
	return translated(msgs[0][nl.SizeofNfgenmsg:]) != 0, nil
}

// translated returns the state of an open TCP connection that leads elsewhere, and 0 for
// all others.
func translated(attrs []byte) uint8 {
	status := find(attrs, nl.CTA_STATUS)
	state := find(find(find(attrs, nl.CTA_PROTOINFO), nl.CTA_PROTOINFO_TCP), nl.CTA_PROTOINFO_TCP_STATE)
	if len(status) != 4 || binary.BigEndian.Uint32(status)&statusDNAT == 0 || len(state) == 0 || state[0] < established || state[0] > lastACK {
		return 0
	}
	return state[0]
}

// Connections calls each with all connections for which Translated returns true, and with
// whether one end has closed. each must not use the socket.
func (s *Socket) Connections(each func(client, dialled netip.AddrPort, closing bool)) error {
	req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_GET, unix.NLM_F_DUMP)
	req.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: &s.handle}
	req.AddData(&nl.Nfgenmsg{NfgenFamily: unix.AF_UNSPEC, Version: nl.NFNETLINK_V0})
	err := req.ExecuteIter(unix.NETLINK_NETFILTER, 0, func(msg []byte) bool {
		attrs := msg[min(nl.SizeofNfgenmsg, len(msg)):]
		if state := translated(attrs); state != 0 {
			client, dialled := ends(find(attrs, nl.CTA_TUPLE_ORIG))
			each(client, dialled, state != established)
		}
		return true
	})
	if err != nil {
		return fmt.Errorf("conntrack: listing connections: %w", err)
	}
	return nil
}

// ends parses what tuple writes.
func ends(tuple []byte) (client, dialled netip.AddrPort) {
	ip, proto := find(tuple, nl.CTA_TUPLE_IP), find(tuple, nl.CTA_TUPLE_PROTO)
	end := func(v4, v6, port uint16) netip.AddrPort {
		a, _ := netip.AddrFromSlice(append(find(ip, v4), find(ip, v6)...)) // exactly one of them exists
		if p := find(proto, port); len(p) == 2 {
			return netip.AddrPortFrom(a, binary.BigEndian.Uint16(p))
		}
		return netip.AddrPort{}
	}
	return end(nl.CTA_IP_V4_SRC, nl.CTA_IP_V6_SRC, nl.CTA_PROTO_SRC_PORT), end(nl.CTA_IP_V4_DST, nl.CTA_IP_V6_DST, nl.CTA_PROTO_DST_PORT)
}

var errShort = errors.New("an answer is too short")

// tuple returns the attribute that identifies a connection by its first packet.
func tuple(client, dialled netip.AddrPort) *nl.RtAttr {
	src, dst := nl.CTA_IP_V6_SRC, nl.CTA_IP_V6_DST
	if dialled.Addr().Unmap().Is4() {
		src, dst = nl.CTA_IP_V4_SRC, nl.CTA_IP_V4_DST
	}
	t := nl.NewRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_ORIG, nil)
	ip := t.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_IP, nil)
	ip.AddRtAttr(src, client.Addr().Unmap().AsSlice())
	ip.AddRtAttr(dst, dialled.Addr().Unmap().AsSlice())
	proto := t.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_PROTO, nil)
	proto.AddRtAttr(nl.CTA_PROTO_NUM, []byte{unix.IPPROTO_TCP})
	proto.AddRtAttr(nl.CTA_PROTO_SRC_PORT, binary.BigEndian.AppendUint16(nil, client.Port()))
	proto.AddRtAttr(nl.CTA_PROTO_DST_PORT, binary.BigEndian.AppendUint16(nil, dialled.Port()))
	return t
}

// find returns the value of an attribute, nil if it is missing.
func find(attrs []byte, kind uint16) []byte {
	// The library panics if the last attribute lacks its padding. After an error the list is empty.
	list, _ := nl.ParseRouteAttr(attrs[:len(attrs)&^3])
	for _, a := range list {
		if a.Attr.Type&nl.NLA_TYPE_MASK == kind {
			return a.Value
		}
	}
	return nil
}
