package bpf

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/util/quote"
)

// Before Linux 6.6 programs are attached as filters to an interface's clsact qdisc. They
// outlive this process. A router of another release must replace the same filters, so their names and their priority
// must not change.

const (
	// filterPrefix begins the names of attached programs.
	filterPrefix = "carom_"
	// ownQdiscSuffix ends a filter's name if a router has created the qdisc. Whoever removes the last
	// filter then removes the qdisc, too.
	ownQdiscSuffix = "_clsact"
	// filterPriority orders the filters among others on the qdisc: early, but not first.
	filterPriority = 100
)

// filterParents are the hooks of a clsact qdisc, by direction.
var filterParents = map[ebpf.AttachType]uint32{
	ebpf.AttachTCXIngress: netlink.HANDLE_MIN_INGRESS,
	ebpf.AttachTCXEgress:  netlink.HANDLE_MIN_EGRESS,
}

func clsactOf(nic netlink.Link) netlink.Qdisc {
	return &netlink.Clsact{QdiscAttrs: netlink.QdiscAttrs{
		LinkIndex: nic.Attrs().Index,
		Handle:    netlink.MakeHandle(0xffff, 0),
		Parent:    netlink.HANDLE_CLSACT,
	}}
}

// A qdiscError says that an interface's qdisc leaves no room for the filters.
type qdiscError struct{ error }

// checkQdisc reports whether an interface has a clsact qdisc. It returns a qdiscError if the qdisc in that place will
// not do. It asks in the calling thread's network namespace, and by hand, since the library does not read egress blocks.
func checkQdisc(nic netlink.Link) (found bool, err error) {
	name := nic.Attrs().Name
	messages, err := network.RetryDump(func() ([][]byte, error) {
		request := nl.NewNetlinkRequest(unix.RTM_GETQDISC, unix.NLM_F_DUMP)
		request.AddData(&nl.TcMsg{})
		return request.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWQDISC)
	})
	if err != nil {
		return false, fmt.Errorf("qdiscs of %s: %w", name, err)
	}
	for _, m := range messages {
		if q := nl.DeserializeTcMsg(m); int(q.Ifindex) != nic.Attrs().Index || q.Parent != netlink.HANDLE_CLSACT {
			continue
		}
		attrs, err := nl.ParseRouteAttr(m[nl.SizeofTcMsg:])
		if err != nil {
			return false, fmt.Errorf("qdiscs of %s: %w", name, err)
		}
		for _, a := range attrs {
			switch kind := a.Attr.Type; {
			case kind == nl.TCA_KIND && unix.ByteSliceToString(a.Value) == "ingress":
				// It would accept the filters of both directions, and put both on its only hook.
				return false, qdiscError{fmt.Errorf("interface %[1]s has an ingress qdisc, which before Linux 6.6 leaves no room for the datapath: "+
					"replace it by a clsact qdisc (tc qdisc del dev %[1]s ingress; tc qdisc add dev %[1]s clsact), and add its filters again", quote.Word(name))}
			case kind == nl.TCA_INGRESS_BLOCK, kind == nl.TCA_EGRESS_BLOCK:
				return false, qdiscError{fmt.Errorf("interface %s shares its filters with others, which before Linux 6.6 leaves no room for the datapath: "+
					"give it a clsact qdisc without a block", name)}
			}
		}
		found = true
	}
	return found, nil
}

// listFilters returns the filters on both hooks of an interface. One that is gone has none.
func listFilters(nl *network.Handle, nic netlink.Link) (all []netlink.Filter, err error) {
	for _, parent := range filterParents {
		filters, err := network.RetryDump(func() ([]netlink.Filter, error) { return nl.FilterList(nic, parent) })
		if err := ignore(err, unix.ENODEV, unix.ENOENT); err != nil {
			return nil, fmt.Errorf("filters of %s: %w", nic.Attrs().Name, err)
		}
		all = append(all, filters...)
	}
	return all, nil
}

// isOwnFilter reports whether a router has added the filter.
func isOwnFilter(f netlink.Filter) bool {
	b, ok := f.(*netlink.BpfFilter)
	return ok && strings.HasPrefix(b.Name, filterPrefix)
}

// hasOwnFilter reports whether a router has added one of the filters to a hook.
func hasOwnFilter(filters []netlink.Filter, parent uint32) bool {
	return slices.ContainsFunc(filters, func(f netlink.Filter) bool { return f.Attrs().Parent == parent && isOwnFilter(f) })
}

// isAttached reports whether the programs are still on these hooks of an interface.
func (progs *programs) isAttached(nl *network.Handle, nic netlink.Link, hooks ...ebpf.AttachType) (bool, error) {
	if !progs.noTCX {
		return true, nil // A link does not depend on a qdisc.
	}
	filters, err := listFilters(nl, nic)
	if err != nil {
		return false, err
	}
	for _, at := range hooks {
		if !hasOwnFilter(filters, filterParents[at]) {
			return false, nil
		}
	}
	return true, nil
}

// ownsQdisc reports whether the filter says that a router has created its qdisc.
func ownsQdisc(f netlink.Filter) bool {
	return isOwnFilter(f) && strings.HasSuffix(f.(*netlink.BpfFilter).Name, ownQdiscSuffix)
}

// choosePriority returns the priority of the filter that an earlier process has left on a hook, or else
// one that no other program uses there.
func choosePriority(filters []netlink.Filter, parent uint32) uint16 {
	used := map[uint16]bool{}
	for _, f := range filters {
		if f.Attrs().Parent != parent {
			continue
		}
		if isOwnFilter(f) {
			return f.Attrs().Priority
		}
		used[f.Attrs().Priority] = true
	}
	priority := uint16(filterPriority)
	for used[priority] {
		priority++
	}
	return priority
}

// addFilter attaches a program as a filter. It replaces the one that an earlier process has left.
func addFilter(nl *network.Handle, nic netlink.Link, p *ebpf.Program, at ebpf.AttachType, name string) (detach func() error, err error) {
	filters, err := listFilters(nl, nic)
	if err != nil {
		return nil, err
	}
	err = nl.QdiscAdd(clsactOf(nic))
	if err := ignore(err, unix.EEXIST); err != nil {
		return nil, fmt.Errorf("clsact (needs the kernel's module sch_ingress): %w", err)
	}
	created := err == nil
	if created || slices.ContainsFunc(filters, ownsQdisc) {
		name += ownQdiscSuffix
	}
	filter := &netlink.BpfFilter{
		FilterAttrs: netlink.FilterAttrs{
			LinkIndex: nic.Attrs().Index,
			Parent:    filterParents[at],
			Handle:    1,
			Protocol:  unix.ETH_P_ALL,
			Priority:  choosePriority(filters, filterParents[at]),
		},
		Fd:           p.FD(),
		Name:         name,
		DirectAction: true,
	}
	if err := nl.FilterReplace(filter); err != nil {
		if created {
			err = errors.Join(err, nl.QdiscDel(clsactOf(nic)))
		}
		return nil, fmt.Errorf("filter (needs the kernel's module cls_bpf): %w", err)
	}
	return func() error { return removeFilter(nl, nic, filter) }, nil
}

// removeFilter removes a router's filter. The last one goes together with its qdisc, if a router has created that.
func removeFilter(nl *network.Handle, nic netlink.Link, f netlink.Filter) error {
	filters, err := listFilters(nl, nic)
	if err != nil || !hasOwnFilter(filters, f.Attrs().Parent) {
		return err // If the filter is gone, another program's may have its place.
	}
	if len(filters) == 1 && ownsQdisc(filters[0]) {
		return ignore(nl.QdiscDel(clsactOf(nic)), unix.ENODEV, unix.ENOENT)
	}
	return ignore(nl.FilterDel(f), unix.ENODEV, unix.ENOENT)
}

// removeFilters removes the filters that routers have left, except those with the names.
func removeFilters(nl *network.Handle, except []string) error {
	links, err := network.RetryDump(nl.LinkList)
	errs := []error{err}
	for _, l := range links {
		if requireEthernet(l) != nil {
			continue // a filter there is on the TUN of a running process, such as this one
		}
		filters, err := listFilters(nl, l)
		errs = append(errs, err)
		for _, f := range filters {
			if isOwnFilter(f) && !slices.Contains(except, strings.TrimSuffix(f.(*netlink.BpfFilter).Name, ownQdiscSuffix)) {
				errs = append(errs, removeFilter(nl, l, f))
			}
		}
	}
	return errors.Join(errs...)
}
