//go:build linux

package lab

import (
	"errors"
	"fmt"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// SetLink unplugs the host's eth0 from the switch, or plugs it in again. The interface
// keeps its addresses.
func (l *Lab) SetLink(h *Host, up bool) error {
	_, port, err := l.cableOf(h)
	if err != nil {
		return err
	}
	if !up {
		return l.segments.nl.LinkSetDown(port)
	}
	return errors.Join(l.segments.nl.LinkSetUp(port), l.segments.awaitCarrier(port.Attrs().Name), h.awaitCarrier("eth0"))
}

// cableOf returns the host's eth0, and the switch's port at its other end.
func (l *Lab) cableOf(h *Host) (eth0, port netlink.Link, err error) {
	if eth0, err = h.nl.LinkByName("eth0"); err != nil {
		return nil, nil, fmt.Errorf("lab: host %s: eth0: %w", h.name, err)
	}
	if port, err = l.segments.nl.LinkByIndex(eth0.Attrs().ParentIndex); err != nil {
		return nil, nil, fmt.Errorf("lab: host %s: port of the switch: %w", h.name, err)
	}
	return eth0, port, nil
}

// LimitLink limits the link between the host's eth0 and the switch to a rate in each direction, in bytes a second with
// all headers. Each end queues packets for 30 ms, and drops the rest.
func (l *Lab) LimitLink(h *Host, rate uint64) error {
	eth0, port, err := l.cableOf(h)
	if err != nil {
		return err
	}
	const burst = 32 << 10
	tokenBucket := func(end netlink.Link) netlink.Qdisc {
		return &netlink.Tbf{
			QdiscAttrs: netlink.QdiscAttrs{LinkIndex: end.Attrs().Index, Parent: netlink.HANDLE_ROOT},
			Rate:       rate,
			Buffer:     netlink.Xmittime(rate, burst),
			Limit:      uint32(rate*30/1000) + burst,
		}
	}
	if err := errors.Join(h.nl.QdiscAdd(tokenBucket(eth0)), l.segments.nl.QdiscAdd(tokenBucket(port))); err != nil {
		return fmt.Errorf("lab: host %s: tbf: %w", h.name, err)
	}
	return nil
}

// PowerOff ends a host with one interface like a power failure: its peers get nothing more
// from it, not even what its kernel sends when processes end. To switch the machine on
// again, add a host with the same name and the same [Port].
func (l *Lab) PowerOff(h *Host) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.SetLink(h, false); err != nil {
		return err
	}
	h.killProcesses()
	l.hosts = slices.DeleteFunc(l.hosts, func(other *Host) bool { return other == h })
	// Open sockets keep the namespace for a while, but not the interface.
	eth0, err := h.nl.LinkByName("eth0")
	if err == nil {
		err = h.nl.LinkDel(eth0)
	}
	return errors.Join(err, h.remove())
}

// A Loss describes frames that the switch drops. The zero Loss means all frames.
type Loss struct {
	From, To []*Host // only frames from one of these and to one of those; none means all
	UDPPort  uint16  // only datagrams to this port, unless it is 0
	TCPPort  uint16  // the same for TCP; give at most one of the two
	OneIn    uint32  // only one of this many, at random, unless it is 0
}

// SetLosses makes the switch drop what any of the losses describes, and replaces those of an
// earlier call. Without arguments everything is forwarded again. GSO packets are lost
// whole.
func (l *Lab) SetLosses(losses ...Loss) error {
	conn, err := nftables.New(nftables.WithNetNSFd(int(l.segments.ns)))
	if err != nil {
		return err
	}
	f := firewall{Conn: conn, table: &nftables.Table{Name: "loss", Family: nftables.TableFamilyBridge}}
	f.AddTable(f.table) // a table must exist to be deleted
	f.DelTable(f.table)
	f.AddTable(f.table)
	f.AddChain(&nftables.Chain{Name: "forward", Table: f.table, Type: nftables.ChainTypeFilter,
		Hooknum: nftables.ChainHookForward, Priority: nftables.ChainPriorityFilter})
	for _, loss := range losses {
		if err := f.addLoss(loss); err != nil {
			return err
		}
	}
	return f.Flush()
}

func (f firewall) addLoss(loss Loss) error {
	sources, err := matchSwitchPorts(expr.MetaKeyIIF, loss.From)
	if err != nil {
		return err
	}
	targets, err := matchSwitchPorts(expr.MetaKeyOIF, loss.To)
	if err != nil {
		return err
	}
	var what []expr.Any
	if loss.UDPPort != 0 {
		what = matchPort("udp", loss.UDPPort)
	}
	if loss.TCPPort != 0 {
		what = matchPort("tcp", loss.TCPPort)
	}
	if loss.OneIn != 0 {
		what = append(what, &expr.Numgen{Register: reg, Modulus: loss.OneIn, Type: unix.NFT_NG_RANDOM},
			compare(expr.CmpOpEq, make([]byte, 4)))
	}
	for _, from := range sources {
		for _, to := range targets {
			f.addRule("forward", from, to, what, verdict(expr.VerdictDrop, ""))
		}
	}
	return nil
}

// matchSwitchPorts returns a match for each of the hosts, or a match for everything if there are none.
func matchSwitchPorts(key expr.MetaKey, hosts []*Host) (matches [][]expr.Any, err error) {
	for _, h := range hosts {
		m, err := h.matchSwitchPort(key)
		if err != nil {
			return nil, err
		}
		matches = append(matches, m)
	}
	if len(hosts) == 0 {
		matches = append(matches, nil)
	}
	return matches, nil
}
