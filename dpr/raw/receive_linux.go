package raw

import (
	"cmp"
	"encoding/binary"
	"errors"
	"net/netip"
	"os"
	"slices"
	"sync/atomic"
	"syscall"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/mmsg"
	"github.com/carom-dpr/carom/internal/packet/segment"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/packet/vnet"
)

// A receiver has the packet socket that receives.
type receiver struct {
	interfaces []string
	file       *os.File
	conn       syscall.RawConn
	owners     atomic.Pointer[map[netip.Addr]dpr.PeerID]
	batch      *mmsg.Batch
	count      *counters
}

// openReceiver returns a receiver that gets nothing before setPeers.
func openReceiver(interfaces []string, count *counters) (*receiver, error) {
	fd, err := openSocket(unix.AF_PACKET, 0, 0)
	if err != nil {
		return nil, err
	}
	// This only saves time: the filter refuses outgoing packets, too.
	_ = unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1)
	r := &receiver{
		interfaces: slices.Clone(interfaces), file: os.NewFile(uintptr(fd), "packet socket"), batch: mmsg.NewBatch(batchSize), count: count,
	}
	r.conn, _ = r.file.SyscallConn() // fails only for a nil file
	r.owners.Store(new(map[netip.Addr]dpr.PeerID))
	return r, nil
}

// setPeers also finds the interfaces again, in case one was replaced.
func (r *receiver) setPeers(peers []dpr.Peer, kernel *rtnetlink) error {
	owners := map[netip.Addr]dpr.PeerID{}
	for _, p := range peers {
		for _, a := range p.Addrs {
			if a.IsValid() {
				owners[a.Unmap()] = cmp.Or(owners[a.Unmap()], p.ID)
			}
		}
	}
	var indexes []uint32
	for _, name := range r.interfaces {
		if l := kernel.getLink(0, name); l.isEthernet() {
			indexes = append(indexes, uint32(l.index))
		}
	}
	at := &unix.SockaddrLinklayer{Protocol: mmsg.NetOrder(unix.ETH_P_ALL)}
	if len(indexes) == 1 {
		at.Ifindex = int(indexes[0])
	}
	old := r.owners.Swap(&owners) // before the filter lets their packets in
	var err error
	closed := r.conn.Control(func(fd uintptr) {
		if err = attachFilter(int(fd), frameFilter(indexes, addrFilter(owners))); err != nil {
			// The kernel limits a filter to some hundred or thousand addresses. accept tests them anyway.
			err = attachFilter(int(fd), frameFilter(indexes, []bpf.Instruction{acceptFrame}))
		}
		if err == nil && len(indexes) > 0 {
			err = os.NewSyscallError("bind", unix.Bind(int(fd), at))
		}
	})
	if err = cmp.Or(closed, err); err != nil {
		r.owners.Store(old)
	}
	return err
}

var (
	acceptFrame = bpf.RetConstant{Val: 1 << 20} // how many bytes
	refuseFrame = bpf.RetConstant{}
)

// frameFilter returns a program that passes to rest the frames for this host's MAC address on the interfaces.
func frameFilter(indexes []uint32, rest []bpf.Instruction) []bpf.Instruction {
	const vlanID = 0xfff
	prog := []bpf.Instruction{
		// A VLAN's frames show on its parent, too.
		bpf.LoadExtension{Num: bpf.ExtVLANTagPresent}, bpf.JumpIf{Val: 0, SkipTrue: 3},
		bpf.LoadExtension{Num: bpf.ExtVLANTag}, bpf.JumpIf{Cond: bpf.JumpBitsNotSet, Val: vlanID, SkipTrue: 1}, refuseFrame,
		bpf.LoadExtension{Num: bpf.ExtType}, bpf.JumpIf{Val: unix.PACKET_HOST, SkipTrue: 1}, refuseFrame,
		bpf.LoadExtension{Num: bpf.ExtProto}, bpf.JumpIf{Val: unix.ETH_P_IP, SkipTrue: 2}, bpf.JumpIf{Val: unix.ETH_P_IPV6, SkipTrue: 1}, refuseFrame,
		bpf.LoadExtension{Num: bpf.ExtInterfaceIndex},
	}
	for i, index := range indexes {
		prog = append(prog, bpf.JumpIf{Val: index, SkipFalse: 1}, bpf.Jump{Skip: uint32(2*(len(indexes)-i) - 1)})
	}
	return append(append(prog, refuseFrame), rest...)
}

// addrFilter returns a program that accepts IP packets for the addresses.
func addrFilter(owners map[netip.Addr]dpr.PeerID) []bpf.Instruction {
	const dst4, dst6 = ethernetLen + 16, ethernetLen + 24
	ip4 := []bpf.Instruction{bpf.LoadAbsolute{Off: dst4, Size: 4}}
	var ip6 []bpf.Instruction
	for a := range owners {
		b := a.AsSlice()
		if a.Is4() {
			ip4 = append(ip4, bpf.JumpIf{Val: binary.BigEndian.Uint32(b), SkipFalse: 1}, acceptFrame)
			continue
		}
		if subnet.Is(a) {
			b = b[:8]
		}
		for word := len(b)/4 - 1; word >= 0; word-- { // the last differs soonest
			ip6 = append(ip6, bpf.LoadAbsolute{Off: uint32(dst6 + 4*word), Size: 4},
				bpf.JumpIf{Val: binary.BigEndian.Uint32(b[4*word:]), SkipFalse: uint8(2*word + 1)})
		}
		ip6 = append(ip6, acceptFrame)
	}
	family := []bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtProto}, bpf.JumpIf{Val: unix.ETH_P_IP, SkipTrue: 1}, bpf.Jump{Skip: uint32(len(ip4) + 1)},
	}
	return slices.Concat(family, ip4, []bpf.Instruction{refuseFrame}, ip6, []bpf.Instruction{refuseFrame})
}

func attachFilter(fd int, prog []bpf.Instruction) error {
	if len(prog) > unix.BPF_MAXINSNS {
		return unix.E2BIG
	}
	code, err := bpf.Assemble(prog)
	if err != nil {
		return err
	}
	filter := make([]unix.SockFilter, len(code))
	for i, c := range code {
		filter[i] = unix.SockFilter{Code: c.Op, Jt: c.Jt, Jf: c.Jf, K: c.K}
	}
	err = unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})
	return os.NewSyscallError("SO_ATTACH_FILTER", err)
}

const frameStart = dpr.Headroom - len(frameHead{})

func (r *receiver) read(pkts []dpr.Packet) (n int, _ error) {
	pkts = pkts[:min(len(pkts), batchSize)]
	for n == 0 && len(pkts) > 0 {
		r.batch.Reset()
		for i := range pkts {
			r.batch.Add(nil, pkts[i].Buf[frameStart:])
		}
		got, err := r.batch.Receive(r.conn)
		switch {
		case errors.Is(err, unix.ENETDOWN): // the socket goes on when the interface does
		case errors.Is(err, unix.EINVAL): // a virtio_net_hdr cannot describe the packet
			r.count.dropped[Malformed].Add(1)
		case err != nil:
			return 0, err
		}
		for i := range got {
			if r.accept(&pkts[i], frameStart+r.batch.At(i).Len()) {
				pkts[n], pkts[i] = pkts[i], pkts[n]
				n++
			}
		}
	}
	r.count.received.Add(uint64(n))
	return n, nil
}

// accept turns the frame that ends at an offset of p.Buf into a packet, if it is a good one for a peer's address.
func (r *receiver) accept(p *dpr.Packet, end int) bool {
	b, ok := segment.TrimPadding(p.Buf[dpr.Headroom:max(end, dpr.Headroom)])
	*p = dpr.Packet{Buf: p.Buf, Off: dpr.Headroom, Len: len(b), Mode: dpr.L2}
	if ok {
		vnet.MakePartial(p.Buf[frameStart:], b, ethernetLen)
		p.GSO, ok = vnet.Parse(p.Buf[frameStart:], b, ethernetLen)
	}
	if !ok {
		r.count.dropped[Malformed].Add(1)
		return false
	}
	owners := *r.owners.Load()
	_, dst := addrsOf(b)
	p.Peer, ok = owners[dst]
	if !ok {
		p.Peer, ok = owners[subnet.Of(dst)]
	}
	return ok
}
