package steer

import (
	"slices"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// netdevTable has all chains that belong to an interface: that of the spare resets, and those for fq. It must keep its
// name, since a router of another release may have to remove it, and would take any other table for a firewall.
const netdevTable = "carom_resets"

var netdev = &family{id: unix.NFPROTO_NETDEV}

// writeNetdevTable replaces the table's rules. It also replaces the chains if they may be for other interfaces, as they
// may if isUnknown is set. It fails only if carried segments need the table.
func (d *Device) writeNetdevTable(isUnknown bool) error {
	wanted := d.rules.links.forwarding
	err := d.commitNetdevTable(wanted, isUnknown)
	if len(wanted) > 0 {
		return wrapNftError(err)
	}
	if err != nil && d.rules.isFirst {
		d.log.Warn("if this router dies, servers will miss some resets of their clients: the kernel needs CONFIG_NF_TABLES_NETDEV", "err", err)
	}
	return nil
}

// commitNetdevTable writes the table with chains for fq on some interfaces. After an error, no interface counts as having one.
func (d *Device) commitNetdevTable(forwarding []string, isUnknown bool) error {
	var x nft.Transaction
	t := netdev.table(&x, netdevTable)
	if isUnknown || !slices.Equal(forwarding, d.forwarding) {
		t.Remove()
	}
	t.Create()
	t.Queue(unix.NFT_MSG_DELRULE, 0)
	t.writeSpareIngress()
	t.writeForwarding(forwarding)
	if err := x.Commit(d.nft); err != nil {
		d.forwarding = nil
		return err
	}
	d.forwarding = forwarding
	return nil
}

// repairNetdevTable replaces the table, whatever may have happened to it. It has no flows, so that costs no packet.
func (d *Device) repairNetdevTable() error {
	wanted := d.rules.links.forwarding
	if err := d.commitNetdevTable(wanted, true); err != nil && len(wanted) > 0 {
		return d.syncFilters() // The other tables must not rely on the chains; see chooseForwarding.
	}
	return nil
}

// leaveNetdevTable is for a router that ends. It leaves only the chains that carried segments need until the next one runs.
func (d *Device) leaveNetdevTable() error {
	if len(d.forwarding) == 0 {
		return netdev.removeTable(d.nft, netdevTable)
	}
	return wrapNftError(d.nft.ChangeExisting(netdev.tableID(netdevTable), func(t *nft.Table) {
		t.Queue(unix.NFT_MSG_DELCHAIN, 0, nlconn.String(unix.NFTA_CHAIN_NAME, spareChain))
	}))
}
