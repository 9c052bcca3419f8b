package steer

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// This file keeps connections alive while the tables are missing, as after "nft flush ruleset".
//
// The entry host's kernel then resets the segments of a redirected connection. The serving host's kernel sends its
// segments untranslated, and the client resets those. Both are resets without the flag ACK, and nothing else does harm.
// So two tc filters, which no firewall deletes, stop a service's resets of that kind, and only complete tables let one go
// on. A leaving reset passes with a mark that the tables give it. An arriving one is moved to the TUN, and Read asks the
// tables about it.
//
// The filters leave all other packets alone. They outlive a killed router, whose host must go on serving. That host
// needs arriving resets too, or a client that has lost its socket could not use its port again. So the filter also sends
// a spare copy to lo, which the kernel ignores unless rules deliver it.

const (
	// resetHandle is the handle of both filters.
	resetHandle = Mark
	// spareTable must keep its name, since a router of another release may have to remove it.
	spareTable = "carom_resets"
)

var netdev = &family{id: unix.NFPROTO_NETDEV}

func packetTypeIs(kind byte) match { return is(meta(expr.MetaKeyPKTTYPE), kind) }

func setPacketType(kind byte) match {
	return match{
		&expr.Immediate{Register: register, Data: []byte{kind}},
		&expr.Meta{Key: expr.MetaKeyPKTTYPE, Register: register, SourceRegister: true},
	}
}

// writeSpareTable lets the spare copies reach the hook prerouting. Their MAC address is not lo's, so IP would drop them
// before that. It takes broadcasts.
func writeSpareTable(nft *conn) error {
	var x transaction
	t := x.table(netdev, spareTable)
	t.create()
	t.queue(unix.NFT_MSG_DELRULE, 0)
	t.addHook("ingress", unix.NF_NETDEV_INGRESS, 0, stringAttr(unix.NFTA_HOOK_DEV, "lo"))
	t.addRule("ingress", packetTypeIs(unix.PACKET_OTHERHOST), knowsNoConnection, setPacketType(unix.PACKET_BROADCAST))
	return x.commit(nft)
}

// writeSpareResets delivers the spare copies while no router reads the TUN. A firewall trusts lo, so they must arrive again,
// as the engine's packets do. Each is sent towards its client, and the filter of the interface turns it round.
func (r *ruleset) writeSpareResets(t *table) {
	t.addChain("spare_resets")
	t.addChain("spare_delivery")
	t.addRule("prerouting", packetTypeIs(unix.PACKET_BROADCAST), arrivesBy("lo"), knowsNoConnection, goTo("spare_resets"))
	t.addRule("spare_resets", fresh, drop)
	if r.allPackets { // Only that engine knows its translated flows, so resets wait while it merely stalls.
		t.addRule("spare_resets", pause)
	}
	if !r.lacksFlows {
		towardsClient := append(ipHeader(t.src, t.addrLen), &expr.Dup{RegAddr: register})
		t.addRule("spare_resets", notIn(t.reverseTuple(), setFlows), setPacketType(unix.PACKET_HOST), setMark(markDeliver), towardsClient)
	}
	t.addRule("spare_resets", drop)

	t.addRule("postrouting", markIs(markDeliver), goTo("spare_delivery"))
	for _, name := range r.Interfaces {
		here := slices.DeleteFunc(r.ownAddrs(), func(a netip.Addr) bool { return r.ingressNames[a] != name })
		t.addRuleFor("spare_delivery", t.dst, here, leavesBy(name), accept)
	}
	t.addRule("spare_delivery", drop) // A forged source must not choose the interface.
}

// writeResetMarks lets the services' resets leave, if the tables know all flows. Later rules may change the mark.
func (r *ruleset) writeResetMarks(t *table) {
	verdict := setMark(Mark)
	if r.lacksFlows {
		verdict = drop
	}
	for _, s := range r.Services {
		if s.Proto == dpr.TCP {
			t.addRuleFor("postrouting", t.src, addrsOf(r.Services, dpr.TCP), knowsNoConnection, fromPortOf(s), verdict)
		}
	}
}

// writeResetAdmission adds the rules for the control packets of returnReset.
func (r *ruleset) writeResetAdmission(t *table) {
	asks := operationIs(admitReset)
	if !r.lacksFlows {
		t.addRule("control", asks, notIn(t.tuple(), setFlows), notIn(t.reverseTuple(), setFlows), drop)
	}
	t.addRule("control", asks, accept)
}

// returnReset gives the kernel a reset that the filter has taken from it, since the engine takes that for a copy. The
// reset of a claimed flow is left to the engine. One that has the inner tuple of a translated flow replies to a segment
// that has left untranslated, and may come long after the repair.
// It reports whether the packet is such a reset.
func (d *Device) returnReset(p *dpr.Packet, known *addrTable) bool {
	b := p.Bytes()
	var h header.Packet
	if known == nil || h.Parse(b) != header.OK {
		return false
	}
	f := familyOfPacket(b)
	src, _ := netip.AddrFromSlice(b[f.src:][:f.addrLen])
	dst, _ := netip.AddrFromSlice(b[f.dst:][:f.addrLen])
	isReset := h.Proto == header.ProtoTCP && !h.Fragment && h.TCPFlags&(header.RST|header.ACK) == header.RST
	if !isReset || known.lookUp(dst).role&roleOwn == 0 {
		return false
	}
	p.Len = h.Len           // The filter sees a frame before its padding is cut off.
	if d.rules.allPackets { // That engine delivers resets itself.
		return true
	}
	var question [controlLen]byte
	copy(question[:dstPortOffset+2], b[h.L4:])
	question[controlOperation] = admitReset
	copy(question[controlMagic:], magic)
	if d.sendControl(dpr.TCP, src, dst, 0, question[:]) {
		_, _ = d.Write([]dpr.Packet{*p}) // It counts what it drops.
	}
	return true
}

// A program is classic BPF.
type program []unix.SockFilter

// Where classic BPF finds what it knows about a packet, and the IP header.
const (
	atProtocol   = 0xfffff000 // SKF_AD_OFF
	atPacketType = atProtocol + 4
	atMark       = atProtocol + 20
	atHasVLAN    = atProtocol + 48
	atIPHeader   = 0xfff00000 // SKF_NET_OFF
)

func statement(code uint16, k uint32) program { return program{{Code: code, K: k}} }
func load(size uint16, at uint32) program     { return statement(unix.BPF_LD|unix.BPF_ABS|size, at) }
func keepBits(mask uint32) program            { return statement(unix.BPF_ALU|unix.BPF_AND, mask) }

// onlyIf runs the body if a comparison of the loaded value with k has the wanted result.
func onlyIf(comparison uint16, k uint32, wanted bool, body ...program) program {
	test := unix.SockFilter{Code: unix.BPF_JMP | comparison, K: k, Jf: 1}
	if wanted {
		test.Jt, test.Jf = 1, 0
	}
	rest := slices.Concat(body...)
	skip := statement(unix.BPF_JMP|unix.BPF_JA, uint32(len(rest)))
	return slices.Concat(program{test}, skip, rest)
}

func ifEqual(k uint32, body ...program) program  { return onlyIf(unix.BPF_JEQ, k, true, body...) }
func ifDiffer(k uint32, body ...program) program { return onlyIf(unix.BPF_JEQ, k, false, body...) }

func (p program) attrs() []byte {
	var code []byte
	for _, i := range p {
		code = native.AppendUint16(code, i.Code)
		code = append(code, i.Jt, i.Jf)
		code = native.AppendUint32(code, i.K)
	}
	length := nlconn.Attr(nl.TCA_BPF_OPS_LEN, native.AppendUint16(nil, uint16(len(p))))
	return append(length, nlconn.Attr(nl.TCA_BPF_OPS, code)...)
}

// ifAnyAddr runs one instruction if the IP header has one of the addresses at an offset.
func (f *family) ifAnyAddr(offset uint32, addrs []netip.Addr, then program) (p program) {
	slices.SortFunc(addrs, netip.Addr.Compare)
	for _, a := range slices.Compact(addrs) {
		if !f.has(a) {
			continue
		}
		words := int(f.addrLen / 4)
		if subnet.Is(a) {
			words = 2
		}
		for i := range words {
			differs := unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: big.Uint32(a.AsSlice()[4*i:]), Jf: uint8(2*(words-i) - 1)}
			p = append(append(p, load(unix.BPF_W, atIPHeader+offset+uint32(4*i))...), differs)
		}
		p = append(p, then...)
	}
	return p
}

// ifReset runs the body for a reset without the flag ACK that has a port of a TCP service at an offset.
func (f *family) ifReset(services []dpr.Service, portOffset uint32, body program) program {
	loadTCP := func(size uint16, offset uint32) program {
		return statement(unix.BPF_LD|unix.BPF_IND|size, atIPHeader+offset)
	}
	var tests []program
	toBody := 1 // what follows the last test is the jump over the body
	for _, s := range services {
		if s.Proto == dpr.TCP {
			jump := statement(unix.BPF_JMP|unix.BPF_JA, uint32(toBody))
			test := onlyIf(unix.BPF_JGE, uint32(s.Port), true, onlyIf(unix.BPF_JGT, uint32(max(s.Port, s.PortEnd)), false, jump))
			tests = slices.Insert(tests, 0, test)
			toBody += len(test)
		}
	}
	isReset := slices.Concat(loadTCP(unix.BPF_B, tcpFlagsOffset), keepBits(header.RST|header.ACK), ifEqual(header.RST,
		loadTCP(unix.BPF_H, portOffset), slices.Concat(tests...), statement(unix.BPF_JMP|unix.BPF_JA, uint32(len(body))), body))
	if f == ipv6 {
		return ifEqual(unix.ETH_P_IPV6, load(unix.BPF_B, atIPHeader+6),
			ifEqual(unix.IPPROTO_TCP, statement(unix.BPF_LDX|unix.BPF_IMM, header.IPv6Len), isReset))
	}
	return ifEqual(unix.ETH_P_IP, load(unix.BPF_B, atIPHeader+9), ifEqual(unix.IPPROTO_TCP,
		load(unix.BPF_H, atIPHeader+6), keepBits(0x3fff), // it is no fragment
		ifEqual(0, statement(unix.BPF_LDX|unix.BPF_B|unix.BPF_MSH, atIPHeader), isReset)))
}

// resetFilters returns the options of an interface's filters, by their hooks. A hook that needs none has nil.
func (r *ruleset) resetFilters(on nic, tun int) map[uint32][]byte {
	const minusOne = 0xffffffff // a match, or as a verdict "go on with the next filter"
	result := func(k uint32) program { return statement(unix.BPF_RET, k) }
	own := addrsOf(r.Services, dpr.TCP)
	// What the engine delivers must come back on the interface by which it came; see addOwnRule.
	here := slices.DeleteFunc(slices.Clone(own), func(a netip.Addr) bool {
		return r.interfaces[a] != "" && r.interfaces[a] != on.name
	})
	var leaving, arriving program
	for _, f := range families {
		protocol := load(unix.BPF_W, atProtocol)
		leaving = slices.Concat(leaving, protocol,
			f.ifReset(r.Services, srcPortOffset, f.ifAnyAddr(f.src, slices.Clone(own), result(uint32(netlink.TC_ACT_SHOT)))))
		// The engine would take a packet from one of this host's addresses for a reply.
		arriving = slices.Concat(arriving, protocol, f.ifReset(r.Services, dstPortOffset,
			slices.Concat(f.ifAnyAddr(f.src, r.ownAddrs(), result(0)), f.ifAnyAddr(f.dst, slices.Clone(here), result(minusOne)))))
	}
	unmarked := func(body ...program) program { // The router's marks differ only in their last digit.
		return slices.Concat(load(unix.BPF_W, atMark), keepBits(0xfffffff0), ifDiffer(Mark, body...))
	}
	leaving = slices.Concat(unmarked(leaving), result(minusOne))
	arriving = slices.Concat(
		unmarked(load(unix.BPF_W, atPacketType), ifEqual(unix.PACKET_HOST, load(unix.BPF_W, atHasVLAN), ifEqual(0, arriving))),
		result(0))

	options := map[uint32][]byte{netlink.HANDLE_MIN_EGRESS: nil, netlink.HANDLE_MIN_INGRESS: nil}
	if len(own) == 0 || len(arriving) > unix.BPF_MAXINSNS || len(leaving) > unix.BPF_MAXINSNS {
		return options
	}
	options[netlink.HANDLE_MIN_EGRESS] = nlconn.Nested(nl.TCA_OPTIONS,
		leaving.attrs(), nlconn.Attr(nl.TCA_BPF_FLAGS, native.AppendUint32(nil, nl.TCA_BPF_FLAG_ACT_DIRECT)))
	const loopback = 1 // its index
	var actions []nl.TcMirred
	if on.mac != nil && on.index != loopback { // lo takes only Ethernet frames
		actions = append(actions, mirred(netlink.TCA_EGRESS_MIRROR, loopback, netlink.TC_ACT_PIPE))
	}
	actions = append(actions, mirred(netlink.TCA_EGRESS_MIRROR, tun, netlink.TC_ACT_STOLEN))
	if len(here) > 0 && slices.Contains(r.Interfaces, on.name) {
		options[netlink.HANDLE_MIN_INGRESS] = nlconn.Nested(nl.TCA_OPTIONS, arriving.attrs(), actionsAttr(actions...))
	}
	return options
}

// syncResetFilters gives an interface the filters that resetFilters has returned.
func (e *egressFilters) syncResetFilters(c *conn, index int, wanted map[uint32][]byte) (err error) {
	for hook, options := range wanted {
		all, listErr := listFilters(c, index, hook)
		i := slices.IndexFunc(all, filter.stopsResets)
		isCurrent := i >= 0 && options != nil && bytes.Equal(options, e.resetFilters[hook])
		if listErr != nil || isCurrent {
			err = errors.Join(err, listErr)
			continue
		}
		priority := freePriority(all)
		if i >= 0 {
			priority = all[i].priority
		}
		which := tcHeader(index, resetHandle, hook, priority)
		kind := stringAttr(nl.TCA_KIND, "bpf")
		if options != nil {
			addErr := c.do(unix.RTM_NEWTFILTER, unix.NLM_F_CREATE|unix.NLM_F_REPLACE, which, kind, options)
			if err = errors.Join(err, addErr); addErr == nil {
				continue
			}
		}
		if i >= 0 { // An outdated filter would stop resets that nobody lets go on.
			err = errors.Join(err, ignoreErrors(c.do(unix.RTM_DELTFILTER, 0, which, kind), unix.ENODEV, unix.ENOENT))
		}
	}
	e.resetFilters = wanted
	if err != nil {
		return fmt.Errorf("filters for resets: %w", err)
	}
	return nil
}

func removeResetFilters(c *conn, index int) error {
	none := map[uint32][]byte{netlink.HANDLE_MIN_EGRESS: nil, netlink.HANDLE_MIN_INGRESS: nil}
	return new(egressFilters).syncResetFilters(c, index, none)
}
