package hostnet

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
)

// A nic is an interface that clients' packets arrive on, or leave by. It is identified by its name: if
// it is deleted and created again, the new one takes its place.
type nic struct {
	name   string
	link   netlink.Link // nil while there is no interface with the name
	detach func() error // removes the datapath there; nil if there is none
	// exitOnly says that only replies that leave by it concern the datapath.
	exitOnly bool
}

// release removes the datapath from the interface.
func (c *nic) release() (err error) {
	if c.detach != nil {
		err = c.detach()
	}
	c.link, c.detach = nil, nil
	return err
}

func hasEthernetHeaders(link netlink.Link) bool {
	kind := link.Attrs().EncapType
	return kind == "ether" || kind == "loopback"
}

// checkInterface returns an error if the datapath cannot work on an interface.
func (n *Net) checkInterface(link netlink.Link) error {
	if !hasEthernetHeaders(link) {
		return fmt.Errorf("interface %s has no Ethernet headers, which the datapath needs: give clients and peers an address on another one", link.Attrs().Name)
	}
	if n.datapath.noTCX {
		return checkQdisc(link)
	}
	return nil
}

// addExits adds the other interfaces that have an address or a default route. Replies may leave there
// although their requests came by another, and would be neither counted nor translated. One that will not
// do is no reason to fail.
func (n *Net) addExits() error {
	view, err := n.viewNetwork()
	var indexes []int
	for a, index := range view.own {
		if a.IsGlobalUnicast() {
			indexes = append(indexes, index)
		}
	}
	for _, g := range view.gateways {
		indexes = append(indexes, g.Interface)
	}
	slices.Sort(indexes)
	for _, index := range slices.Compact(indexes) {
		link, err := n.nl.LinkByIndex(index)
		if errors.As(err, new(netlink.LinkNotFoundError)) {
			continue
		}
		if err != nil {
			return fmt.Errorf("interface %d: %w", index, err)
		}
		if !slices.Contains(n.captured(), index) && receives(link) && n.checkInterface(link) == nil {
			n.nics = append(n.nics, &nic{name: link.Attrs().Name, link: link, exitOnly: true})
		}
	}
	return err
}

// captureOn attaches the datapath to an interface.
func (n *Net) captureOn(c *nic) (err error) {
	if err := n.checkInterface(c.link); err != nil {
		return err
	}
	c.detach, err = n.datapath.attachTo(n.nl, c.link, c.exitOnly)
	return err
}

// followNICs releases interfaces that are gone, and attaches the programs to those that
// have come back.
func (n *Net) followNICs() error {
	var errs []error
	for _, c := range n.nics {
		link, err := n.nl.LinkByName(c.name)
		if err != nil && !errors.As(err, new(netlink.LinkNotFoundError)) {
			errs = append(errs, fmt.Errorf("interface %s: %w", c.name, err))
			continue
		}
		if err == nil && c.link != nil && c.link.Attrs().Index == link.Attrs().Index {
			continue
		}
		if c.link != nil && !c.exitOnly {
			n.cfg.Log.Warn("hostnet: the interface is gone, and nothing is captured on it until it is back", "interface", c.name)
		}
		if c.link != nil {
			_ = c.release() // fails, since the interface is gone
		}
		if err == nil {
			errs = append(errs, n.resume(c, link))
		}
	}
	return errors.Join(errs...)
}

// resume captures on an interface again.
func (n *Net) resume(c *nic, link netlink.Link) error {
	c.link = link
	if err := n.InNamespace(func() error { return n.captureOn(c) }); err != nil {
		return fmt.Errorf("interface %s, which is back: %w", c.name, errors.Join(err, c.release()))
	}
	n.cfg.Log.Info("hostnet: the interface is back, and packets are captured on it", "interface", c.name)
	return nil
}

// InNamespace calls f on a thread in the network namespace that Open was called in.
// Interface indexes refer to that namespace.
func (n *Net) InNamespace(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	here, err := netns.Get()
	if err != nil {
		return fmt.Errorf("network namespace: %w", err)
	}
	defer here.Close()
	moved, err := n.goHome(here)
	if err != nil {
		return err
	}
	defer func() {
		if moved && netns.Set(here) != nil {
			runtime.LockOSThread() // a thread that cannot return stays locked, and ends with its goroutine
		}
	}()
	return f()
}

// goHome moves this thread to the Net's namespace. That needs CAP_SYS_ADMIN, unless it is there already.
func (n *Net) goHome(from netns.NsHandle) (moved bool, err error) {
	n.homeMu.Lock()
	defer n.homeMu.Unlock()
	if from.Equal(n.home) {
		return false, nil
	}
	return true, os.NewSyscallError("setns", netns.Set(n.home))
}
