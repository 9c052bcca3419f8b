package network

import (
	"fmt"
	"net/netip"
	"os"
	"slices"

	"github.com/carom-dpr/carom/dpr"
)

// FindBridgedNAT looks for a service whose packets a bridge translates before tc's hook sees them, as it does with
// br_netfilter and a published port. It returns a warning with the cure, or "".
//
// The sysctl exists only once br_netfilter is loaded, so /etc/sysctl.d can set it only if the module is loaded at boot.
// Rules for a bridge's ports may miss redirected packets in any case, since those are delivered on the bridge itself.
//
// Limit: it misses the rules of legacy iptables, and a bridge's own option nf_call_iptables.
//
// Limit: if NAT leads the port to a guest on the bridge that has another gateway than this host, nothing is balanced,
// and nothing warns. Without BPF, many clients also wait two seconds. The router must then run in the guest.
func (h *Host) FindBridgedNAT(view *View, services []dpr.Service) string {
	for _, s := range services {
		for _, a := range s.Addrs {
			index, _ := view.Ingress(a)
			i := slices.IndexFunc(view.Interfaces, func(c Interface) bool {
				return c.Link != nil && c.Link.Attrs().Index == index && c.Link.Type() == "bridge"
			})
			if i < 0 || s.Removed {
				continue
			}
			setting := "bridge-nf-call-iptables"
			if a.Is6() {
				setting = "bridge-nf-call-ip6tables"
			}
			var value []byte
			_ = h.InNamespace(func() (err error) { // without the module, the file is missing
				value, err = os.ReadFile("/proc/sys/net/bridge/" + setting)
				return err
			})
			bridgeAppliesRules := string(value) == "1\n"
			at := netip.AddrPortFrom(a, s.Port)
			if bridgeAppliesRules && len(h.natRules().Targets(uint8(s.Proto), at)) > 0 {
				return fmt.Sprintf("with br_netfilter, the bridge %s applies the NAT rule for %v before BPF sees the packets, so these clients "+
					`are not balanced: set "datapath: userspace", or the sysctl net.bridge.%s to 0`, view.Interfaces[i].Name, at, setting)
			}
		}
	}
	return ""
}
