package bpf

import (
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
)

// A nic is an interface that clients' packets arrive on, or leave by. It is identified by its name: if
// it is deleted and created again, the new one takes its place.
type nic struct {
	name   string
	link   netlink.Link // nil while there is no interface with the name
	detach func() error // removes the datapath there; nil if there is none
	// egressOnly means that the interface gets only the egress program, for replies that leave by it.
	egressOnly bool
}

// release removes the datapath from the interface.
func (c *nic) release() (err error) {
	if c.detach != nil {
		err = c.detach()
	}
	c.link = nil
	c.detach = nil
	return err
}

func requireEthernet(link netlink.Link) error {
	if kind := link.Attrs().EncapType; kind == "ether" || kind == "loopback" {
		return nil
	}
	return unavailableError{fmt.Errorf("interface %s has no Ethernet headers, which the BPF datapath needs: use the one in user space, "+
		"or give clients and peers an address on another interface", link.Attrs().Name)}
}

// checkInterface returns an error if the datapath cannot work on an interface.
func (dp *Datapath) checkInterface(link netlink.Link) error {
	if err := requireEthernet(link); err != nil || !dp.progs.noTCX {
		return err
	}
	return checkQdisc(link)
}

// attachToNIC attaches the programs to an interface.
func (dp *Datapath) attachToNIC(c *nic) (err error) {
	if err := dp.checkInterface(c.link); err != nil {
		return err
	}
	c.detach, err = dp.progs.attachTo(dp.nl, c.link, c.egressOnly)
	return err
}

// syncNICs releases interfaces that are gone, and attaches the programs to those that
// have come back.
func (dp *Datapath) syncNICs() error {
	var errs []error
	for _, c := range dp.nics {
		link, err := dp.nl.LinkByName(c.name)
		if err != nil && !errors.As(err, new(netlink.LinkNotFoundError)) {
			errs = append(errs, fmt.Errorf("interface %s: %w", c.name, err))
			continue
		}
		if err == nil && c.link != nil && c.link.Attrs().Index == link.Attrs().Index {
			continue
		}
		if c.link != nil && !c.egressOnly {
			dp.cfg.Log.Warn("bpf: the interface is gone, and nothing is captured on it until it is back", "interface", c.name)
		}
		if c.link != nil {
			_ = c.release() // fails, since the interface is gone
		}
		if err == nil {
			errs = append(errs, dp.reattach(c, link))
		}
	}
	dp.nics = slices.DeleteFunc(dp.nics, func(c *nic) bool { return c.egressOnly && c.link == nil })
	return errors.Join(errs...)
}

// addEgressNICs attaches the egress program to interfaces that have appeared, such as an uplink that gets its
// address late.
func (dp *Datapath) addEgressNICs() error {
	view, err := dp.network.View(nil)
	if err != nil {
		return err
	}
	var errs []error
	for _, iface := range view.Interfaces {
		known := slices.ContainsFunc(dp.nics, func(c *nic) bool { return c.name == iface.Name })
		if known || iface.Link == nil {
			continue
		}
		c := &nic{name: iface.Name, link: iface.Link, egressOnly: true}
		errs = append(errs, dp.network.InNamespace(func() error {
			if dp.checkInterface(c.link) != nil { // as at the start, that is no reason to complain
				return nil
			}
			if err := dp.attachToNIC(c); err != nil {
				return fmt.Errorf("interface %s, by which replies may leave: %w", c.name, errors.Join(err, c.release()))
			}
			dp.nics = append(dp.nics, c)
			return nil
		}))
	}
	return errors.Join(errs...)
}

// reattach attaches the programs to an interface that was created again.
func (dp *Datapath) reattach(c *nic, link netlink.Link) error {
	c.link = link
	if err := dp.network.InNamespace(func() error { return dp.attachToNIC(c) }); err != nil {
		return fmt.Errorf("interface %s, which is back: %w", c.name, errors.Join(err, c.release()))
	}
	dp.cfg.Log.Info("bpf: the interface is back, and packets are captured on it", "interface", c.name)
	return nil
}
