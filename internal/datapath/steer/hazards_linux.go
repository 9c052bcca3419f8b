package steer

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// ListHazards warns of other programs on the host that may collide with the router's tables, or with its filters on
// the interfaces. Each warning has its cure. What cannot be looked up gives no warning.
func (d *Device) ListHazards(interfaces []string) (warnings []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.released {
		return nil
	}
	if d.mayFlushRuleset() {
		warnings = append(warnings, `a firewall that is reloaded with "flush ruleset" deletes the router's tables too, which resets busy redirected connections: `+
			`let its file (such as /etc/nftables.conf) begin with "table inet filter" and "delete table inet filter" instead, or use the BPF datapath`)
	}
	for _, name := range interfaces {
		if d.mayDisplaceShaper(name) {
			warnings = append(warnings, fmt.Sprintf("this host seems to shape traffic, and no ingress qdisc can be added to %[1]s beside the router's clsact qdisc: "+
				`let the shaper use "tc qdisc replace dev %[1]s clsact" and "tc filter add dev %[1]s ingress", or use the BPF datapath on Linux 6.6 or later`, name))
		}
	}
	return warnings
}

var flushesRuleset = regexp.MustCompile(`(?m)^\s*flush\s+ruleset`)

// mayFlushRuleset reports whether another program has an inet table, as firewalls do but not iptables, unless the
// distribution's firewall file is harmless.
func (d *Device) mayFlushRuleset() bool {
	for _, name := range []string{"/etc/nftables.conf", "/etc/nftables.nft"} {
		if text, err := os.ReadFile(name); err == nil && !flushesRuleset.Match(text) {
			return false
		}
	}
	tables, _ := d.nft.dump(nftKind(unix.NFT_MSG_GETTABLE), make([]byte, nftHeaderLen))
	return slices.ContainsFunc(tables, func(body []byte) bool {
		name := findAttr(body[nftHeaderLen:], unix.NFTA_TABLE_NAME)
		return body[0] == unix.NFPROTO_INET && !bytes.HasPrefix(name, []byte(tableName))
	})
}

// mayDisplaceShaper reports whether an interface has no ingress filters, although it has a shaper's qdisc or the host
// has an IFB, to which shapers redirect what arrives. The kernel tells nobody else that it has refused a qdisc.
func (d *Device) mayDisplaceShaper(name string) bool {
	link, err := d.links.LinkByName(name)
	if err != nil {
		return false
	}
	filters, _ := listFilters(d.route, link.Attrs().Index, netlink.HANDLE_MIN_INGRESS)
	qdiscs, _ := d.links.QdiscList(link)
	onlyIFBs := nestedAttr(unix.IFLA_LINKINFO, stringAttr(unix.IFLA_INFO_KIND, "ifb"))
	ifbs, _ := d.route.dump(unix.RTM_GETLINK, make([]byte, unix.SizeofIfInfomsg), onlyIFBs)
	isIFB := func(body []byte) bool { // without the module, the kernel lists all interfaces
		link, err := netlink.LinkDeserialize(nil, body)
		return err == nil && link.Type() == "ifb" && link.Attrs().Flags&net.FlagUp != 0
	}
	shapes := func(q netlink.Qdisc) bool { return slices.Contains([]string{"htb", "hfsc", "cbq", "cake"}, q.Type()) }
	hasShaper := slices.ContainsFunc(ifbs, isIFB) || slices.ContainsFunc(qdiscs, shapes)
	return hasShaper && len(filters) == 0
}
