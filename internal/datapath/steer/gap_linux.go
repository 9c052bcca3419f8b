package steer

import (
	"math"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/nft"
)

// gapTable must keep its name, since a router of another release may have to remove it.
const gapTable = "carom_gap"

// HoldReplies drops what the services send by some interfaces, which need not exist, in the calling thread's network
// namespace. It is for the BPF datapath: an interface that is made anew has no programs at first, so a reply would leave
// untranslated, and the kernel would reset the connections that peers serve.
//
// A call replaces the last one's hold, and one without interfaces ends it. It also ends after 30 s, in case the router
// has died.
//
// Limit: if an interface is made anew before the router has noticed that it was gone, redirected connections may break.
func HoldReplies(interfaces []string, services []dpr.Service) error {
	return withNftables(func(c *nft.Client) error {
		if len(interfaces) == 0 {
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
		for _, name := range interfaces {
			for _, s := range services {
				t.AddRule(chain, nft.LeavesBy(name), nft.Protocol(byte(s.Proto)), fromPortOf(s), nft.In(nft.Meta(expr.MetaKeyL4PROTO), setLease), nft.Drop)
			}
		}
		return wrapNftError(x.Commit(c))
	})
}
