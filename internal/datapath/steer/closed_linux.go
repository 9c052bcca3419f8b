package steer

import (
	"fmt"
	"net"
	"net/netip"
	"reflect"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// This file makes a port fail closed, for both datapaths. A datapath that fails open gives the first packet of each new
// flow the priority priorityUnplaced, since no engine has chosen a host for it. An nftables table of its own refuses
// such packets at the closed ports, unless their client is direct.
//
// Example: h2 has a database's replica, which fails its check. h2's router is killed, and a client dials h2.
//
//	in the first 6 s   the datapath drops the SYN, so that the client waits for the next router
//	afterwards         the datapath tags the SYN and lets it pass; the table answers it with a reset
//
// So the table needs no heartbeat, and knows neither flows nor interfaces: the packets of open connections, of local
// clients and of the engine have no tag. The router's end leaves the table as it is.
//
// Limit: while no router runs, "nft flush ruleset", or a reboot without a saved copy of the table, opens the port until
// the next router has checked the server. Without pinned state, the router's end may open it, too, although doctor
// still names the port after a kill. A firewall rule that overwrites the priority of arriving packets may also open it.

const (
	// priorityUnplaced is the tag; see PriorityFirewallProbe for why it is no mark. A router leaves its table to the next
	// one, so the number must not change. It equals PRIORITY_UNPLACED of the BPF programs.
	priorityUnplaced = 0xca800017
	// closedTable has the name that the first release gave to the table of HoldReplies. That release removes such a table
	// when its router starts, and at "carom remove", so a rollback leaves nothing behind.
	closedTable = "carom_gap"
	// setClosed has the protocol, the first port and the last port of each closed range. No rule uses it: it is for
	// ListClosedPorts.
	setClosed = "closed"
	// chainFailingOpen, in the tables of the datapath in user space, tags a packet if it begins a flow, and accepts it.
	chainFailingOpen = "failing_open"
)

// writeFailingOpen adds chainFailingOpen. A UDP flow counts as new until this host's server has answered it.
//
// Limit: so a flow whose server never replies, as with syslog, also loses its datagrams while new clients wait for a
// stopped router, however old it is.
func (t *table) writeFailingOpen() {
	tag := nft.SetMeta(expr.MetaKeyPRIORITY, priorityUnplaced)
	t.AddChain(chainFailingOpen)
	t.AddRule(chainFailingOpen, isSYN, tag)
	t.AddRule(chainFailingOpen, isUDP, listServed.lacks(t.tuple()), nft.NotIn(t.tuple(), setOutgoing), tag)
	t.AddRule(chainFailingOpen, nft.Accept)
}

// A PortCloser keeps the table of the closed ports. Its zero value is ready for one goroutine.
type PortCloser struct {
	written []datapath.ClosedPort
	seal    nft.Seal
}

// Set closes these ports in the calling thread's network namespace, and opens all others. If the ports are those of the
// last call, it only repairs what other programs have changed.
func (p *PortCloser) Set(ports []datapath.ClosedPort) error {
	if len(ports) == 0 {
		return RemoveClosedPorts()
	}
	c, err := nft.Open()
	if err != nil {
		return fmt.Errorf("nftables: %w", err)
	}
	defer c.Close()
	if reflect.DeepEqual(ports, p.written) {
		if isIntact, _ := p.seal.IsIntact(c); isIntact { // After an error, writing the table again does no harm.
			return nil
		}
	}
	var x nft.Transaction
	t := bothFamilies.table(&x, closedTable)
	t.writeClosed(ports)
	if err := x.Commit(c); err != nil {
		return fmt.Errorf("nftables (needs the modules nf_tables and nft_reject_inet): %w", err)
	}
	*p = PortCloser{written: ports, seal: t.Seal()}
	return nil
}

func (t *table) writeClosed(ports []datapath.ClosedPort) {
	const beforeDNAT = -190 // and after conntrack, without which a firewall would drop the reset as invalid
	isUnplaced := nft.Is(nft.Meta(expr.MetaKeyPRIORITY), native.AppendUint32(nil, priorityUnplaced)...)
	t.Remove()
	t.Create()
	t.AddChain("unplaced")
	// Only in prerouting does a packet for a container still have the service's address. But with br_netfilter, a packet
	// passes that hook before BPF has tagged it.
	for name, hook := range map[string]uint32{"prerouting": unix.NF_INET_PRE_ROUTING, "input": unix.NF_INET_LOCAL_IN} {
		t.AddHook(name, hook, beforeDNAT)
		t.AddRule(name, isUnplaced, nft.GoTo("unplaced"))
	}
	var ranges [][]byte
	for i, p := range ports {
		chain := fmt.Sprint("refuse", i)
		t.AddChain(chain)
		for _, f := range families {
			one := &table{family: f, Table: t.Table}
			one.addNetworkRules("unplaced", f.dst, p.Frontends, nft.Protocol(byte(p.Proto)), nft.Ports(dstPortOffset, p.First, p.Last), nft.GoTo(chain))
			one.addNetworkRules(chain, f.src, p.Direct, nft.Accept)
		}
		t.AddRule(chain, isTCP, nft.Match{&expr.Reject{Type: unix.NFT_REJECT_TCP_RST}})
		t.AddRule(chain, nft.Drop)
		// Each field of a key takes four bytes.
		ranges = append(ranges, nft.Element([]byte{byte(p.Proto), 0, 0, 0, byte(p.First >> 8), byte(p.First), 0, 0, byte(p.Last >> 8), byte(p.Last), 0, 0}))
	}
	t.ReplaceSet(setClosed, nftables.MustConcatSetType(nftables.TypeInetProto, nftables.TypeInetService, nftables.TypeInetService), 0, ranges)
}

// addNetworkRules adds rules to a table of both families, for the packets of t's family whose IP header has an address
// of the networks at an offset. There is one rule for each length of prefix, so a long list costs no more than a short one.
func (t *table) addNetworkRules(chain string, offset uint32, networks []netip.Prefix, rest ...nft.Match) {
	byLength := map[int][]netip.Addr{}
	for _, p := range networks {
		if t.has(p.Addr()) {
			byLength[p.Bits()] = append(byLength[p.Bits()], p.Masked().Addr())
		}
	}
	for bits, addrs := range byLength {
		load := nft.Masked(nft.IPHeader(offset, t.addrLen), net.CIDRMask(bits, int(8*t.addrLen))...)
		t.AddRule(chain, nft.Is(nft.Meta(expr.MetaKeyNFPROTO), t.id), t.oneOf(load, addrs), slices.Concat(rest...))
	}
}

// RemoveClosedPorts opens all ports that a router has closed in the calling thread's network namespace.
func RemoveClosedPorts() error {
	return withNftables(func(c *nft.Client) error { return bothFamilies.removeTable(c, closedTable) })
}

// ListClosedPorts returns the ports that a router has closed in the calling thread's network namespace, without their
// Frontends and Direct. It returns none if this process may not read nftables.
func ListClosedPorts() (ports []datapath.ClosedPort) {
	_ = withNftables(func(c *nft.Client) error {
		return c.Elements(bothFamilies.tableID(closedTable), setClosed, nlconn.Slow, func(key, _ []byte) {
			ports = append(ports, datapath.ClosedPort{Proto: dpr.Proto(key[0]), First: big.Uint16(key[4:]), Last: big.Uint16(key[8:])})
		})
	})
	return ports
}
