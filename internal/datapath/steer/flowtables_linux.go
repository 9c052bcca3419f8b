package steer

import (
	"slices"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/dnat"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// A flowtable forwards the packets of a connection past all hooks. The replies of a container would leave untranslated,
// and no rule of ours can keep a connection out of it. The BPF datapath is not affected: its programs run on the
// interface, which offloaded packets still pass.

const flowtableHazard = `this host takes no redirected clients, since a rule with "flow add" would let a container's replies pass the router by: ` +
	`exempt the ports of all services in that rule, as in "meta l4proto { tcp, udp } ct original proto-dst != { 80, 443 } flow add @fast", or use the BPF datapath`

// MayOffloadReplies reports whether a flowtable may take the connections of a server in a container. The host must then
// serve no redirected clients. Open, Apply and Run find that out.
func (d *Device) MayOffloadReplies() bool { return d.mayOffload.Load() }

// inspectFlowtables looks for rules that fill a flowtable whatever the port is, on a host that translates the
// destination of a service. After an error the last result stays. The caller holds mu.
func (d *Device) inspectFlowtables() error {
	hasFlowtables, err := d.nft.HasFlowtables()
	var rules []nft.Rule
	if hasFlowtables {
		rules, err = d.nft.Rules(nft.TableID{}, "")
	}
	if err != nil {
		return err
	}
	var offloads, translates bool
	for _, rule := range rules {
		traits := readRule(rule)
		if traits.offloads && !traits.readsPort {
			offloads = true
		}
		if traits.translates {
			translates = true
		}
	}
	if offloads && translates {
		translates = d.mayTranslateService()
	}
	if offloads && !translates {
		translates = d.legacy.mayExist() // The rules of legacy iptables are not in the list.
	}
	d.mayOffload.Store(offloads && translates)
	return nil
}

// mayTranslateService reports whether a NAT rule of nftables may apply to a service. In doubt it does.
func (d *Device) mayTranslateService() bool {
	rules, err := dnat.ReadFrom(d.nft)
	if err != nil {
		return true
	}
	for _, s := range d.inspected {
		for _, a := range s.Addrs {
			if subnet.Is(a) { // A rule may name any address of the /64.
				return true
			}
			for range rules.RangeTargets(uint8(s.Proto), dnat.Range{Addr: a, First: s.Port, Last: max(s.Port, s.PortEnd)}) {
				return true
			}
		}
	}
	return false
}

type ruleTraits struct {
	offloads   bool // it adds to a flowtable
	readsPort  bool // it depends on the port that the client has dialled
	translates bool // it changes destinations
}

func readRule(rule nft.Rule) (traits ruleTraits) {
	for name, attrs := range rule.Expressions {
		field := func(kind uint16) []byte { return nlconn.Find(attrs, kind) }
		has := func(kind uint16, value uint32) bool { return slices.Equal(field(kind), big.AppendUint32(nil, value)) }
		switch name {
		case "flow_offload":
			traits.offloads = true
		case "ct":
			traits.readsPort = traits.readsPort || has(unix.NFTA_CT_KEY, unix.NFT_CT_PROTO_DST)
		case "nat":
			traits.translates = traits.translates || has(unix.NFTA_NAT_TYPE, unix.NFT_NAT_DNAT)
		case "target":
			traits.translates = traits.translates || unix.ByteSliceToString(field(unix.NFTA_TARGET_NAME)) == "DNAT"
		}
	}
	return traits
}
