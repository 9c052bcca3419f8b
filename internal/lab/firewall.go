//go:build linux

package lab

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// A firewall adds rules to a host's table for one family. They are Docker's rules (version
// 28 and later) for containers on its default bridge.
type firewall struct {
	*nftables.Conn
	table    *nftables.Table
	src, dst uint32 // offsets of the addresses in the IP header, in bytes
	loopback []byte // the first bytes of the addresses of lo
}

// firewall returns the firewall for the family of an address.
func (h *Host) firewall(of netip.Addr) (firewall, error) {
	conn, err := nftables.New(nftables.WithNetNSFd(int(h.ns)))
	f := firewall{conn, &nftables.Table{Name: "docker", Family: nftables.TableFamilyIPv4}, 12, 16, []byte{127}}
	if of.Is6() {
		f.table.Family = nftables.TableFamilyIPv6
		f.src, f.dst, f.loopback = 8, 24, netip.IPv6Loopback().AsSlice()
	}
	return f, err
}

// chains are the table's chains. The policy of forward is the one that Docker sets if
// forwarding was off before.
var chains = []nftables.Chain{
	{Name: "direct", Type: nftables.ChainTypeFilter, Hooknum: nftables.ChainHookPrerouting, Priority: nftables.ChainPriorityRaw},
	{Name: "prerouting", Type: nftables.ChainTypeNAT, Hooknum: nftables.ChainHookPrerouting, Priority: nftables.ChainPriorityNATDest},
	{Name: "output", Type: nftables.ChainTypeNAT, Hooknum: nftables.ChainHookOutput, Priority: nftables.ChainPriorityNATDest},
	{Name: "forward", Type: nftables.ChainTypeFilter, Hooknum: nftables.ChainHookForward, Priority: nftables.ChainPriorityFilter,
		Policy: new(nftables.ChainPolicyDrop)},
	{Name: "postrouting", Type: nftables.ChainTypeNAT, Hooknum: nftables.ChainHookPostrouting, Priority: nftables.ChainPriorityNATSource},
	{Name: "published"},
}

// addDockerRules makes the rules that all containers of the host share.
func (h *Host) addDockerRules() error {
	for _, g := range gateways {
		f, err := h.firewall(g.Addr())
		if err != nil {
			return err
		}
		f.AddTable(f.table)
		for _, c := range chains {
			c.Table = f.table
			f.AddChain(&c)
		}
		published := verdict(expr.VerdictJump, "published")
		f.addRule("prerouting", matchLocal(), published)
		f.addRule("output", matchAddress(f.dst, expr.CmpOpNeq, f.loopback), matchLocal(), published)
		f.addRule("forward", matchEstablished(), verdict(expr.VerdictAccept, ""))
		f.addRule("forward", matchBridge(expr.MetaKeyIIFNAME, expr.CmpOpEq), verdict(expr.VerdictAccept, ""))
		f.addRule("postrouting", matchAddress(f.src, expr.CmpOpEq, g.Addr().AsSlice()[:g.Bits()/8]),
			matchBridge(expr.MetaKeyOIFNAME, expr.CmpOpNeq), []expr.Any{&expr.Masq{}})
		if err := f.Flush(); err != nil {
			return err
		}
	}
	return nil
}

// publishPorts adds the rules that lead to a container, and the one that keeps others from
// reaching it by its own address.
func (h *Host) publishPorts(c *Host, ports []PublishedPort) error {
	outside := matchBridge(expr.MetaKeyIIFNAME, expr.CmpOpNeq)
	for _, addr := range c.addrs {
		f, err := h.firewall(addr)
		if err != nil {
			return err
		}
		container := matchAddress(f.dst, expr.CmpOpEq, addr.AsSlice())
		f.addRule("direct", container, outside, verdict(expr.VerdictDrop, ""))
		for _, p := range ports {
			f.addRule("published", outside, matchPort(p.Network, p.Port), f.dnat(addr, p.To))
			f.addRule("forward", container, matchPort(p.Network, p.To), verdict(expr.VerdictAccept, ""))
		}
		if err := f.Flush(); err != nil {
			return err
		}
	}
	return nil
}

func (f firewall) addRule(chain string, parts ...[]expr.Any) {
	f.AddRule(&nftables.Rule{Table: f.table, Chain: &nftables.Chain{Name: chain}, Exprs: slices.Concat(parts...)})
}

// The registers that expressions use; register 0 is the verdict.
const reg, regPort = 1, 2

func (f firewall) dnat(to netip.Addr, port uint16) []expr.Any {
	return []expr.Any{
		&expr.Immediate{Register: reg, Data: to.AsSlice()},
		&expr.Immediate{Register: regPort, Data: binary.BigEndian.AppendUint16(nil, port)},
		&expr.NAT{Type: expr.NATTypeDestNAT, Family: uint32(f.table.Family), RegAddrMin: reg, RegProtoMin: regPort},
	}
}

func verdict(kind expr.VerdictKind, chain string) []expr.Any {
	return []expr.Any{&expr.Verdict{Kind: kind, Chain: chain}}
}

func compare(op expr.CmpOp, data []byte) *expr.Cmp {
	return &expr.Cmp{Op: op, Register: reg, Data: data}
}

// matchAddress compares the first bytes of the address at the offset.
func matchAddress(offset uint32, op expr.CmpOp, with []byte) []expr.Any {
	return []expr.Any{
		&expr.Payload{DestRegister: reg, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: uint32(len(with))},
		compare(op, with),
	}
}

// matchPort matches packets to a port.
func matchPort(network string, port uint16) []expr.Any {
	protocol := byte(unix.IPPROTO_TCP)
	if network == "udp" {
		protocol = unix.IPPROTO_UDP
	}
	return []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: reg}, compare(expr.CmpOpEq, []byte{protocol}),
		&expr.Payload{DestRegister: reg, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		compare(expr.CmpOpEq, binary.BigEndian.AppendUint16(nil, port)),
	}
}

// matchBridge compares a packet's incoming or outgoing interface with the bridge.
func matchBridge(key expr.MetaKey, op expr.CmpOp) []expr.Any {
	name := make([]byte, unix.IFNAMSIZ)
	copy(name, docker0)
	return []expr.Any{&expr.Meta{Key: key, Register: reg}, compare(op, name)}
}

// matchLocal matches packets to any address of the host.
func matchLocal() []expr.Any {
	return []expr.Any{
		&expr.Fib{Register: reg, FlagDADDR: true, ResultADDRTYPE: true},
		compare(expr.CmpOpEq, binary.NativeEndian.AppendUint32(nil, unix.RTN_LOCAL)),
	}
}

// matchEstablished matches packets of existing connections, and ICMP errors about them.
func matchEstablished() []expr.Any {
	states := binary.NativeEndian.AppendUint32(nil, expr.CtStateBitESTABLISHED|expr.CtStateBitRELATED)
	return []expr.Any{
		&expr.Ct{Key: expr.CtKeySTATE, Register: reg},
		&expr.Bitwise{SourceRegister: reg, DestRegister: reg, Len: 4, Mask: states, Xor: make([]byte, 4)},
		compare(expr.CmpOpNeq, make([]byte, 4)),
	}
}

// DropSpoofed makes the switch drop what a host sends through eth0 from addresses that are
// not its own, as many clouds do.
func (l *Lab) DropSpoofed(h *Host) error {
	from, err := h.matchSwitchPort(expr.MetaKeyIIF)
	if err != nil {
		return err
	}
	conn, err := nftables.New(nftables.WithNetNSFd(int(l.segments.ns)))
	if err != nil {
		return err
	}
	f := firewall{Conn: conn, table: conn.AddTable(&nftables.Table{Name: "guard", Family: nftables.TableFamilyBridge})}
	f.AddChain(&nftables.Chain{Name: "sources", Table: f.table, Type: nftables.ChainTypeFilter,
		Hooknum: nftables.ChainHookPrerouting, Priority: nftables.ChainPriorityFilter})
	own4, own6 := matchEthertype(unix.ETH_P_IP), slices.Concat(matchEthertype(unix.ETH_P_IPV6), matchAddress(8, expr.CmpOpNeq, []byte{0xfe, 0x80}))
	for _, a := range h.addrs {
		if a.Is4() {
			own4 = append(own4, matchAddress(12, expr.CmpOpNeq, a.AsSlice())...)
		} else {
			own6 = append(own6, matchAddress(8, expr.CmpOpNeq, a.AsSlice())...)
		}
	}
	for _, foreign := range [][]expr.Any{own4, own6} {
		f.addRule("sources", from, foreign, verdict(expr.VerdictDrop, ""))
	}
	return f.Flush()
}

// AllowSource exempts an IPv4 address from [Lab.DropSpoofed], as a cloud does when it has moved the address to the host.
func (l *Lab) AllowSource(h *Host, a netip.Addr) error {
	from, err := h.matchSwitchPort(expr.MetaKeyIIF)
	if err != nil {
		return err
	}
	conn, err := nftables.New(nftables.WithNetNSFd(int(l.segments.ns)))
	if err != nil {
		return err
	}
	conn.InsertRule(&nftables.Rule{
		Table: &nftables.Table{Name: "guard", Family: nftables.TableFamilyBridge},
		Chain: &nftables.Chain{Name: "sources"},
		Exprs: slices.Concat(from, matchEthertype(unix.ETH_P_IP), matchAddress(12, expr.CmpOpEq, a.AsSlice()), verdict(expr.VerdictAccept, "")),
	})
	return conn.Flush()
}

// matchSwitchPort matches frames that enter or leave the switch at the host's eth0.
func (h *Host) matchSwitchPort(key expr.MetaKey) ([]expr.Any, error) {
	link, err := h.nl.LinkByName("eth0")
	if err != nil {
		return nil, fmt.Errorf("lab: host %s: eth0: %w", h.name, err)
	}
	index := binary.NativeEndian.AppendUint32(nil, uint32(link.Attrs().ParentIndex))
	return []expr.Any{&expr.Meta{Key: key, Register: reg}, compare(expr.CmpOpEq, index)}, nil
}

// matchEthertype matches frames that carry a protocol.
func matchEthertype(protocol uint16) []expr.Any {
	return []expr.Any{
		&expr.Meta{Key: expr.MetaKeyPROTOCOL, Register: reg}, compare(expr.CmpOpEq, binary.BigEndian.AppendUint16(nil, protocol)),
	}
}
