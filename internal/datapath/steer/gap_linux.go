package steer

import (
	"math"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// gapTable must keep its name, since a router of another release may have to remove it.
const gapTable = "carom_gap"

// HoldReplies drops what the services send by some interfaces, which need not exist, in the calling thread's network
// namespace. It is for the BPF datapath: an interface that is made anew has no programs at first, so a reply would leave
// untranslated, and the kernel would reset the connections that peers serve.
//
// A call replaces the last one's hold, and one without interfaces ends it. It also ends after 30 s, in case the router
// has died.
func HoldReplies(interfaces []string, services []dpr.Service) error {
	return withNetlink(func(nft, _ *nlconn.Client) error {
		if len(interfaces) == 0 {
			return bothFamilies.removeTable(nft, gapTable)
		}
		const chain, setLease = "postrouting", "lease"
		var x transaction
		t := x.table(bothFamilies, gapTable)
		t.remove()
		t.create()
		id := t.addSet(setLease, nftables.TypeInetProto, unix.NFT_SET_TIMEOUT, durationAttr(unix.NFTA_SET_TIMEOUT, aliveTimeout))
		t.addElements(setLease, id, [][]byte{element([]byte{unix.IPPROTO_TCP}), element([]byte{unix.IPPROTO_UDP})})
		t.addHook(chain, unix.NF_INET_POST_ROUTING, math.MaxInt32-2)
		t.addRule(chain, markIs(Mark), accept)
		for _, name := range interfaces {
			for _, s := range services {
				t.addRule(chain, leavesBy(name), protocol(byte(s.Proto)), fromPortOf(s), in(meta(expr.MetaKeyL4PROTO), setLease), drop)
			}
		}
		return wrapNftError(x.commit(nft))
	})
}
