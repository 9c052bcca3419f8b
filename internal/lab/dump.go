//go:build linux

package lab

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// ListNetwork lists the host's links with their qdiscs and programs, and its addresses, rules and routes in all tables.
func (h *Host) ListNetwork(t TB) (all []string) {
	t.Helper()
	add := func(format string, args ...any) { all = append(all, fmt.Sprintf(format, args...)) }
	links, err := h.nl.LinkList()
	failOn(t, err)
	for _, l := range links {
		add("link %s %v mtu %d", l.Attrs().Name, l.Attrs().Flags, l.Attrs().MTU)
		h.listAttachments(t, l, add)
	}
	addrs, err := h.nl.AddrList(nil, netlink.FAMILY_ALL)
	failOn(t, err)
	for _, a := range addrs {
		add("address %v on %d scope %d", a.IPNet, a.LinkIndex, a.Scope)
	}
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		rules, err := h.nl.RuleList(family)
		failOn(t, err)
		for _, r := range rules {
			add("rule of family %d: %v iif %s proto %d", family, r, r.IifName, r.Protocol)
		}
		routes, err := h.nl.RouteListFiltered(family, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
		failOn(t, err)
		for _, r := range routes {
			add("route %v type %d scope %d proto %d advmss %d", r, r.Type, r.Scope, r.Protocol, r.AdvMSS)
		}
	}
	slices.Sort(all)
	return all
}

func (h *Host) listAttachments(t TB, l netlink.Link, add func(string, ...any)) {
	t.Helper()
	name := l.Attrs().Name
	qdiscs, err := h.nl.QdiscList(l)
	failOn(t, err)
	for _, q := range qdiscs {
		if q.Attrs().Handle != netlink.HANDLE_NONE { // the kernel adds those without one when a link first goes up
			add("qdisc %s %s", name, q.Type())
		}
	}
	for hook, parent := range map[ebpf.AttachType]uint32{
		ebpf.AttachTCXIngress: netlink.HANDLE_MIN_INGRESS,
		ebpf.AttachTCXEgress:  netlink.HANDLE_MIN_EGRESS,
	} {
		filters, err := h.nl.FilterList(l, parent)
		failOn(t, err)
		for _, f := range filters {
			add("filter %s %v %s", name, hook, f.Type())
		}
		failOn(t, h.Do(func() error {
			programs, err := link.QueryPrograms(link.QueryOptions{Target: l.Attrs().Index, Attach: hook})
			if errors.Is(err, unix.EINVAL) {
				return nil // there is no TCX before Linux 6.6
			}
			if err == nil {
				add("tcx %s %v %d programs", name, hook, len(programs.Programs))
			}
			return err
		}))
	}
}

// ListSysctls lists the paths and values of the host's sysctls that match a pattern under /proc/sys.
func (h *Host) ListSysctls(t TB, pattern string) (all []string) {
	t.Helper()
	failOn(t, h.Do(func() error {
		files, err := filepath.Glob("/proc/sys/" + pattern)
		for _, f := range files {
			if value, err := os.ReadFile(f); err == nil { // some files are write-only, or have no value yet
				all = append(all, f+" "+string(value))
			}
		}
		return err
	}))
	return all
}

// RequireSame compares two lists, such as those of [Host.ListNetwork], and shows only what differs.
func RequireSame(t TB, want, got []string, notes ...string) {
	t.Helper()
	missing := func(in, from []string) []string {
		return slices.DeleteFunc(slices.Clone(from), func(s string) bool { return slices.Contains(in, s) })
	}
	if gone, added := missing(got, want), missing(want, got); len(gone) > 0 || len(added) > 0 {
		t.Fatal(fmt.Sprintf("the lists differ %q\ngone: %q\nadded: %q", notes, gone, added))
	}
}
