package network

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// ReversePathWarning implements Interfaces. The router delivers all clients of a virtual address on one interface; see
// View.Ingress. A strict filter there drops the clients whose route leads to another interface.
// In user space, that concerns even clients that are not redirected, and they hang. With BPF, redirected TCP clients wait
// a second, their UDP fails, and healthy peers are ejected.
func (h *Host) ReversePathWarning(addrs []netip.Addr) string {
	virtual := slices.DeleteFunc(h.VirtualAddrs(addrs), netip.Addr.Is6) // IPv6 has no rp_filter.
	if len(virtual) == 0 {
		return ""
	}
	view, err := h.View(addrs)
	if err != nil {
		return ""
	}
	for _, a := range virtual {
		index, _ := view.Ingress(a)
		var ingress string
		var others []string
		for _, c := range view.Interfaces {
			switch {
			case c.Link == nil || c.IsEgressOnly():
			case c.Link.Attrs().Index == index:
				ingress = c.Name
			default:
				others = append(others, c.Name)
			}
		}
		if ingress != "" && len(others) > 0 && h.hasStrictFilter(ingress) {
			return fmt.Sprintf("%v is on lo or a dummy interface, and %s has a strict rp_filter, so clients that come by %s may hang or fail, "+
				"and healthy peers may be ejected: if there are such clients, set the sysctl net.ipv4.conf.%s.rp_filter to 2",
				a, ingress, strings.Join(others, " or "), strings.ReplaceAll(ingress, ".", "/"))
		}
	}
	return ""
}

// hasStrictFilter reports whether an interface is known to have strict reverse path filtering. The kernel uses the
// higher of the interface's value and that for all interfaces.
func (h *Host) hasStrictFilter(name string) bool {
	const strict = 1
	mode := 0
	err := h.InNamespace(func() error {
		for _, folder := range []string{"all", name} {
			text, err := os.ReadFile(filepath.Join("/proc/sys/net/ipv4/conf", folder, "rp_filter"))
			if err != nil {
				return err
			}
			value, err := strconv.Atoi(strings.TrimSpace(string(text)))
			if err != nil {
				return err
			}
			mode = max(mode, value)
		}
		return nil
	})
	return err == nil && mode == strict
}
