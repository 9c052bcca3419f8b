//go:build !linux

package node

import (
	"errors"
	"net/netip"
)

var errNotLinux = errors.New("node: a router needs Linux")

func openRouter(Config) (*router, error) { return nil, errNotLinux }

// Check returns an error, since a router needs Linux.
func Check(Config, []netip.AddrPort) error { return errNotLinux }
