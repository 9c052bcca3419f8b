package steer

import (
	"math"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/nft"
)

// gapTable is the table of HoldReplies, which covers the gap until an interface has the router's filters again. It must
// keep its name, since a router of another release may have to remove it. Its first name has gone to closedTable.
const gapTable = "carom_replies"

// HoldReplies makes nftables drop the packets that the services' servers send by one of the interfaces, or from one of
// the addresses, in the calling thread's network namespace. The interfaces need not exist.
//
// Call it when an interface has disappeared, or an address has left its interface. The interface that is then created,
// or that gets the address, lacks the router's BPF programs and tc filters at first. Without the drops, the servers'
// replies would leave untranslated, and the kernel's resets would end the connections that peers serve.
//
// Each call replaces the rules of the last one, and a call with neither interfaces nor addresses removes them. The
// drops also end after 30 s, in case the router has died.
//
// Limit: if an interface or an address is back before the router has noticed that it was gone, redirected connections
// may break. That can happen if an address leaves a bridge or a bond, or enters a VLAN, within milliseconds. They may
// also break if the address moves while the server runs in a container. A drain beforehand prevents both.
func HoldReplies(interfaces []string, addrs []netip.Addr, services []dpr.Service) error {
	return withNftables(func(c *nft.Client) error {
		if len(interfaces) == 0 && len(addrs) == 0 {
			return bothFamilies.removeTable(c, gapTable)
		}
		const chain, setLease = "postrouting", "lease"
		var x nft.Transaction
		t := bothFamilies.table(&x, gapTable)
		t.Remove()
		t.Create()
		id := t.AddSet(setLease, nftables.TypeInetProto, unix.NFT_SET_TIMEOUT, nft.DurationAttr(unix.NFTA_SET_TIMEOUT, aliveTimeout))
		t.AddElements(setLease, id, [][]byte{nft.Element([]byte{unix.IPPROTO_TCP}), nft.Element([]byte{unix.IPPROTO_UDP})})
		t.AddHook(chain, unix.NF_INET_POST_ROUTING, math.MaxInt32-2)
		t.AddRule(chain, nft.MarkIs(Mark), nft.Accept)
		var held []nft.Match
		for _, name := range interfaces {
			held = append(held, nft.LeavesBy(name))
		}
		for _, a := range addrs {
			f := ipv6
			if a.Is4() {
				f = ipv4
			}
			// Forwarded packets pass, since the address may have gone to a machine whose gateway this host is.
			isLocal := nft.Is(nft.Meta(expr.MetaKeyIIF), 0, 0, 0, 0)
			isFromAddr := slices.Concat(nft.Is(nft.Meta(expr.MetaKeyNFPROTO), f.id), nft.Is(nft.IPHeader(f.src, f.addrLen), a.AsSlice()...))
			held = append(held, slices.Concat(isLocal, isFromAddr))
		}
		for _, isHeld := range held {
			for _, s := range services {
				t.AddRule(chain, isHeld, nft.Protocol(byte(s.Proto)), fromPortOf(s), nft.In(nft.Meta(expr.MetaKeyL4PROTO), setLease), nft.Drop)
			}
		}
		return wrapNftError(x.Commit(c))
	})
}
