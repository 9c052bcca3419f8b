package clsact

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/input/quote"
	"github.com/carom-dpr/carom/internal/linux/mmsg"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
	"github.com/carom-dpr/carom/internal/linux/syserr"
)

var native = binary.NativeEndian

// A Hook is where the filters for one direction are.
type Hook uint32

// The hooks of a clsact qdisc.
const (
	Ingress Hook = netlink.HANDLE_MIN_INGRESS
	Egress  Hook = netlink.HANDLE_MIN_EGRESS
)

// FirstPriority orders new filters among others on the qdisc: early, but not first.
const FirstPriority = 100

// A Qdisc is the place of an interface's clsact qdisc, which may be empty.
type Qdisc struct {
	Route *nlconn.Client
	Index int
	Name  string // the interface's, for errors
}

// Needs are what a user of the qdisc requires of it.
type Needs struct {
	// Unshared are the hooks that must have no block, which is a list of filters for several interfaces.
	Unshared []Hook
	// WhyNoIngress ends the sentence "eth0 has an ingress qdisc, which", and WhyNoBlock "eth0 shares its".
	WhyNoIngress, WhyNoBlock string
	// Pause is how long the place of a deleted qdisc is left to the program that has deleted it.
	Pause time.Duration
}

// An UnfitError says that an interface's qdisc leaves no room for the filters.
type UnfitError struct{ error }

// ErrPause means that it is too early to put back a deleted qdisc.
var ErrPause = errors.New("another program has deleted the clsact qdisc")

// Check returns an error if filters must not be added now. lostAt is when the user found its filters missing, or zero.
// The error is an UnfitError if the qdisc in that place will not do, and wraps ErrPause during the pause.
func (q Qdisc) Check(needs Needs, lostAt time.Time) error {
	all, err := listQdiscs(q.Route)
	if err != nil {
		return fmt.Errorf("qdiscs of %s: %w", q.Name, err)
	}
	i := slices.IndexFunc(all, func(l listed) bool { return int(l.Ifindex) == q.Index && l.Parent == netlink.HANDLE_CLSACT })
	blocks := map[Hook]uint16{Ingress: nl.TCA_INGRESS_BLOCK, Egress: nl.TCA_EGRESS_BLOCK}
	switch {
	case i < 0 && !lostAt.IsZero() && time.Since(lostAt) < needs.Pause:
		return fmt.Errorf("%w of %s: it is put back after %v, unless an ingress qdisc takes its place", ErrPause, q.Name, needs.Pause)
	case i < 0:
		return nil
	case all[i].kind == "ingress": // It would accept the filters of both directions, and put both on its only hook.
		return UnfitError{fmt.Errorf("interface %[1]s has an ingress qdisc, which %[2]s: replace it by a clsact qdisc "+
			"(tc qdisc del dev %[1]s ingress; tc qdisc add dev %[1]s clsact), and add its filters again", quote.Word(q.Name), needs.WhyNoIngress)}
	case slices.ContainsFunc(needs.Unshared, func(h Hook) bool { return nlconn.Find(all[i].attrs, blocks[h]) != nil }):
		return UnfitError{fmt.Errorf("interface %s shares its %s: give it a clsact qdisc without a block", q.Name, needs.WhyNoBlock)}
	}
	return nil
}

// Create adds the qdisc, and reports whether it was missing.
func (q Qdisc) Create() (created bool, err error) {
	err = q.changeQdisc(unix.RTM_NEWQDISC, unix.NLM_F_CREATE|unix.NLM_F_EXCL)
	return err == nil, syserr.Ignore(err, unix.EEXIST)
}

func (q Qdisc) changeQdisc(request, flags uint16) error {
	head := nl.TcMsg{Ifindex: int32(q.Index), Handle: 0xffff0000, Parent: netlink.HANDLE_CLSACT}
	return q.Route.Do(request, flags, head.Serialize(), nlconn.String(nl.TCA_KIND, "clsact"))
}

// Interfaces returns the indexes of the interfaces that have a qdisc of a kind, such as "clsact".
func Interfaces(route *nlconn.Client, kind string) (indexes []int, err error) {
	all, err := listQdiscs(route)
	for _, l := range all {
		if l.kind == kind {
			indexes = append(indexes, int(l.Ifindex))
		}
	}
	return indexes, err
}

// A listed is a qdisc or a filter as the kernel describes it.
type listed struct {
	*nl.TcMsg
	kind  string
	attrs []byte
}

func listQdiscs(route *nlconn.Client) ([]listed, error) {
	return list(route, unix.RTM_GETQDISC, nl.TcMsg{})
}

func list(route *nlconn.Client, request uint16, head nl.TcMsg) (all []listed, err error) {
	bodies, err := route.Dump(nlconn.Slow, request, head.Serialize())
	for _, body := range bodies {
		attrs := body[nl.SizeofTcMsg:]
		kind := unix.ByteSliceToString(nlconn.Find(attrs, nl.TCA_KIND))
		all = append(all, listed{TcMsg: nl.DeserializeTcMsg(body), kind: kind, attrs: attrs})
	}
	return all, err
}

// A Filter is identified by its hook, priority and handle.
type Filter struct {
	Hook     Hook
	Priority uint16
	Handle   uint32
	// IsBPF is set by List. Only such filters have a Name and a Class, and both are optional.
	IsBPF bool
	Name  string
	Class uint32
}

// Filters are some filters of one interface.
type Filters []Filter

// Where returns the filters that pass a test.
func (all Filters) Where(test func(Filter) bool) Filters {
	return slices.DeleteFunc(slices.Clone(all), func(f Filter) bool { return !test(f) })
}

// ChoosePriority returns the priority of the user's own filter on a hook, which an earlier process may have left, or else
// one that no other program uses there.
func (all Filters) ChoosePriority(hook Hook, isOwn func(Filter) bool) uint16 {
	here := all.Where(func(f Filter) bool { return f.Hook == hook })
	if i := slices.IndexFunc(here, isOwn); i >= 0 {
		return here[i].Priority
	}
	priority := uint16(FirstPriority)
	for slices.ContainsFunc(here, func(f Filter) bool { return f.Priority == priority }) {
		priority++
	}
	return priority
}

// List returns the filters on some hooks. An interface that is gone has none.
func (q Qdisc) List(hooks ...Hook) (all Filters, _ error) {
	for _, hook := range hooks {
		found, err := list(q.Route, unix.RTM_GETTFILTER, nl.TcMsg{Ifindex: int32(q.Index), Parent: uint32(hook)})
		if err != nil {
			return nil, fmt.Errorf("filters of %s: %w", q.Name, err)
		}
		for _, l := range found {
			f := Filter{Hook: hook, Priority: uint16(l.Info >> 16), Handle: l.Handle, IsBPF: l.kind == "bpf"}
			if f.IsBPF && f.Handle == 0 {
				continue // This is only the heading of the filters with one priority.
			}
			if f.IsBPF {
				f.Name = unix.ByteSliceToString(nlconn.Find(l.attrs, nl.TCA_OPTIONS, nl.TCA_BPF_NAME))
				if class := nlconn.Find(l.attrs, nl.TCA_OPTIONS, nl.TCA_BPF_CLASSID); len(class) == 4 {
					f.Class = native.Uint32(class)
				}
			}
			all = append(all, f)
		}
	}
	return all, nil
}

// Put adds a BPF filter, or replaces the one in its place. The options give it its program and its actions.
func (q Qdisc) Put(f Filter, options ...[]byte) error {
	if f.Name != "" {
		options = append(options, nlconn.String(nl.TCA_BPF_NAME, f.Name))
	}
	if f.Class != 0 {
		options = append(options, nlconn.Uint32(nl.TCA_BPF_CLASSID, f.Class))
	}
	return q.changeFilter(unix.RTM_NEWTFILTER, unix.NLM_F_CREATE|unix.NLM_F_REPLACE, f, nlconn.Nested(nl.TCA_OPTIONS, options...))
}

func (q Qdisc) changeFilter(request, flags uint16, f Filter, options []byte) error {
	info := uint32(f.Priority)<<16 | uint32(mmsg.NetOrder(unix.ETH_P_ALL))
	head := nl.TcMsg{Ifindex: int32(q.Index), Handle: f.Handle, Parent: uint32(f.Hook), Info: info}
	return q.Route.Do(request, flags, head.Serialize(), nlconn.String(nl.TCA_KIND, "bpf"), options)
}

// Delete deletes BPF filters, unless they are gone.
func (q Qdisc) Delete(filters Filters) (err error) {
	for _, f := range filters {
		err = errors.Join(err, syserr.Ignore(q.changeFilter(unix.RTM_DELTFILTER, 0, f, nil), unix.ENODEV, unix.ENOENT))
	}
	return err
}

// Remove deletes the filters that isOwn picks. If they are the last ones, the qdisc goes with them, provided that the
// caller owns it or one of them says so.
func (q Qdisc) Remove(isOwn, saysOwnQdisc func(Filter) bool, ownQdisc bool) error {
	all, err := q.List(Ingress, Egress)
	if err != nil {
		return err
	}
	own := all.Where(isOwn)
	ownQdisc = ownQdisc || slices.ContainsFunc(own, saysOwnQdisc)
	if ownQdisc && len(own) == len(all) { // EINVAL means that the qdisc is gone, or of another kind.
		return syserr.Ignore(q.changeQdisc(unix.RTM_DELQDISC, 0), unix.ENODEV, unix.ENOENT, unix.EINVAL)
	}
	return q.Delete(own)
}
