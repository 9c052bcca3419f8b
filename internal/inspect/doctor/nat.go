package doctor

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/linux/network"
)

// Many providers give a machine a private address, and translate its public one (1:1 NAT). Reports to the public
// address arrive, but they name the private one, at which a host of another provider reaches nobody.

const cureOfNAT = "carom cannot work across NAT, so connect the hosts by a private network or a VPN, and use its addresses in addr and peers"

// sharedAddressSpace is where providers number the machines behind their NAT, too (RFC 6598).
var sharedAddressSpace = netip.MustParsePrefix("100.64.0.0/10")

func isPrivate(a netip.Addr) bool { return a.IsPrivate() || sharedAddressSpace.Contains(a) }

// listUnheard returns the hosts in the setting peers that have not joined.
func (h *Host) listUnheard() []netip.Addr {
	if len(h.Unheard) == 0 {
		return nil
	}
	own := Description{Has: network.Prefixes()}
	return slices.DeleteFunc(slices.Clone(h.Unheard), func(a netip.Addr) bool { return network.IsBroadcast(a, own.Has) || own.has(a) })
}

// describeNAT says that this host or a peer seems to be behind NAT, or returns "". That is so if it has a private
// address, while the hosts look for each other in vain at public ones. node is the peer's address, if one is known.
func (h *Host) describeNAT(node netip.Addr) string {
	missesPublic := slices.ContainsFunc(h.listUnheard(), func(a netip.Addr) bool { return !isPrivate(a) })
	if !missesPublic {
		return ""
	}
	if isPrivate(node) && slices.Contains(h.Targets, node) {
		return "" // this peer is meant to be on a private network
	}
	// The setting addr tells too little, since somebody may have put the public address on lo.
	sources, _ := network.FindAddrs("") // none without a default route
	for _, a := range sources {
		if isPrivate(a) && a.Is4() == h.Settings.Addr.Is4() {
			return fmt.Sprintf("this host seems to be behind NAT, since it has the private address %v and peers lists public ones: %s", a, cureOfNAT)
		}
	}
	if isPrivate(node) {
		return fmt.Sprintf("it seems to be behind NAT, since it reports the private address %v and peers lists public ones: %s", node, cureOfNAT)
	}
	return ""
}
