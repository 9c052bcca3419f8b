package steer

import (
	"fmt"
	"math"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/packet/header"
)

// The guard keeps a booting host from resetting connections, whichever datapath its router is going to use. It is one
// rule, which names neither addresses nor interfaces, since those may not exist yet.

const guardTable = "carom_guard"

var bothFamilies = &family{id: unix.NFPROTO_INET}

// InstallGuard drops the resets that leave the calling thread's network namespace from some TCP ports, until
// RemoveGuard is called or limit has passed. It replaces an earlier guard.
func InstallGuard(ports []uint16, limit time.Duration) error {
	const chain, set = "postrouting", "ports"
	var x transaction
	t := x.table(bothFamilies, guardTable)
	t.remove()
	t.create()
	var elements [][]byte
	for _, p := range ports {
		elements = append(elements, element(big.AppendUint16(nil, p)))
	}
	timeout := durationAttr(unix.NFTA_SET_TIMEOUT, max(limit, minSetTimeout))
	id := t.addSet(set, nftables.TypeInetService, unix.NFT_SET_TIMEOUT, timeout, sizeAttr(1<<16))
	t.addElements(set, id, elements)
	// The reset of a container has the service's port only after address translation.
	t.addHook(chain, unix.NF_INET_POST_ROUTING, math.MaxInt32-2)
	// Health checks need the resets on loopback, and the router replies to probes with resets of its own.
	leavesHost := isNot(meta(expr.MetaKeyOIFTYPE), native.AppendUint16(nil, unix.ARPHRD_LOOPBACK)...)
	isNotFromRouter := isNot(meta(expr.MetaKeyMARK), native.AppendUint32(nil, Mark)...)
	t.addRule(chain, hasAnyFlag(header.RST), in(transport(srcPortOffset, 2), set), leavesHost, isNotFromRouter, drop)
	nft, err := dial(unix.NETLINK_NETFILTER)
	if err == nil {
		defer nft.close()
		err = x.commit(nft)
	}
	if err != nil {
		return fmt.Errorf("nftables (needs the module nf_tables): %w%s", err, remedy(err, "CAP_NET_ADMIN"))
	}
	return nil
}

// RemoveGuard undoes InstallGuard. Without a guard it does nothing.
func RemoveGuard() error {
	return withNetlink(func(nft, _ *conn) error {
		if err := nft.do(nftKind(unix.NFT_MSG_GETTABLE), 0, bothFamilies.tableHeader(guardTable)); err != nil {
			return wrapNftError(ignoreErrors(err, unix.ENOENT, unix.EAFNOSUPPORT))
		}
		var x transaction
		x.table(bothFamilies, guardTable).remove()
		return wrapNftError(x.commit(nft))
	})
}
