package network

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"

	"github.com/ti-mo/conntrack"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
)

// A conntrackSocket looks up TCP connections in the connection tracking of the network namespace in which it was
// opened. That includes the connections of containers, whose sockets are in other namespaces. It is safe for concurrent
// use.
type conntrackSocket struct {
	conn  *conntrack.Conn
	count *os.File // belongs to that namespace; nil if the kernel's module was not loaded at first
}

const conntrackCountFile = "/proc/sys/net/netfilter/nf_conntrack_count"

// openConntrack opens a socket. The kernel's module may be loaded later, as when Docker starts after the router.
func openConntrack() (*conntrackSocket, error) {
	conn, err := conntrack.Dial(nil)
	if err != nil {
		return nil, fmt.Errorf("conntrack: %w", err)
	}
	count, err := os.Open(conntrackCountFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("conntrack: %w", errors.Join(err, conn.Close()))
	}
	return &conntrackSocket{conn, count}, nil
}

// Close closes the socket.
func (s *conntrackSocket) Close() error {
	if s.count == nil {
		return s.conn.Close()
	}
	return errors.Join(s.conn.Close(), s.count.Close())
}

// mayHaveEntries returns false if no connection is tracked. The kernel tracks connections only if a
// firewall rule needs it. Call it before the other methods, whose requests would load the kernel's module.
func (s *conntrackSocket) mayHaveEntries() bool {
	if s.count == nil {
		_, err := os.Stat(conntrackCountFile) // It is not read, since this thread may be in another namespace.
		return err == nil
	}
	var b [1]byte
	_, _ = s.count.ReadAt(b[:], 0) // The first digit is enough. After an error there may be entries.
	return b[0] != '0'
}

// The states of an open tracked TCP connection, as in the kernel's nf_conntrack_tcp.h: from
// established to waiting for the last ACK.
const (
	trackedEstablished = 3
	trackedLastACK     = 6
)

func isOpenDNAT(f *conntrack.Flow) bool {
	tcp := f.ProtoInfo.TCP
	if tcp == nil || !f.Status.DstNAT() {
		return false
	}
	return trackedEstablished <= tcp.State && tcp.State <= trackedLastACK
}

// hasOpenDNAT reports whether a TCP connection is open and has its destination translated, as those to the
// published ports of containers do.
func (s *conntrackSocket) hasOpenDNAT(key dpr.FlowKey) (bool, error) {
	f, err := s.conn.Get(conntrack.Flow{TupleOrig: conntrack.Tuple{
		IP:    conntrack.IPTuple{SourceAddress: key.Client.Addr().Unmap(), DestinationAddress: key.Frontend.Addr().Unmap()},
		Proto: conntrack.ProtoTuple{Protocol: unix.IPPROTO_TCP, SourcePort: key.Client.Port(), DestinationPort: key.Frontend.Port()},
	}})
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return false, fmt.Errorf("conntrack: %w", err)
	}
	return isOpenDNAT(&f), nil
}

// listOpenDNAT calls each with all connections for which hasOpenDNAT returns true, and with whether one end has
// closed. It has all entries with destination NAT in memory at once. Before Linux 5.15, which ignores the filter,
// that is so for all entries.
func (s *conntrackSocket) listOpenDNAT(each func(key dpr.FlowKey, closing bool)) error {
	flows, err := s.conn.DumpFilter(conntrack.NewFilter().Status(conntrack.StatusDstNAT), nil)
	if err != nil {
		return fmt.Errorf("conntrack: listing connections: %w", err)
	}
	for i := range flows {
		if f := &flows[i]; isOpenDNAT(f) {
			ip := f.TupleOrig.IP
			ports := f.TupleOrig.Proto
			client := netip.AddrPortFrom(ip.SourceAddress, ports.SourcePort)
			frontend := netip.AddrPortFrom(ip.DestinationAddress, ports.DestinationPort)
			each(dpr.FlowKey{Client: client, Frontend: frontend}, f.ProtoInfo.TCP.State != trackedEstablished)
		}
	}
	return nil
}
