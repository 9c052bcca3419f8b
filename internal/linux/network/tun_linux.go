package network

import (
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"
)

// RestoreTUN undoes what a network manager may have done to a router's TUN. One that is down swallows all new flows.
// Rules know it by its name, which is also the lock against a second router. A TUN that is gone is no error here, since its
// reader fails.
func RestoreTUN(nl *netlink.Handle, index int, name string) error {
	link, err := nl.LinkByIndex(index)
	if _, isGone := errors.AsType[netlink.LinkNotFoundError](err); isGone {
		return nil
	}
	if err != nil {
		return fmt.Errorf("the TUN %s: %w", name, err)
	}
	isRenamed := link.Attrs().Name != name
	if isRenamed { // Before Linux 6.2, only an interface that is down can be renamed.
		err = errors.Join(nl.LinkSetDown(link), nl.LinkSetName(link, name))
	}
	if isRenamed || link.Attrs().Flags&net.FlagUp == 0 {
		err = errors.Join(err, nl.LinkSetUp(link))
	}
	if err != nil {
		return fmt.Errorf("another program has renamed the TUN %s or set it down, and that cannot be undone: %w", name, err)
	}
	return nil
}
